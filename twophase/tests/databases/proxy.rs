//! Proxy between a participant and its server: injects a fault into the first preparation, or cuts the
//! connections as if the machine of either were lost.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    net::{UnixListener, UnixStream},
    sync::watch,
};

/// The fault that the proxy injects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// All traffic is forwarded unchanged.
    None,
    /// The server's process is killed once it has prepared, and before the participant receives the
    /// response.
    KillServer(u32),
    /// The connection is lost before the server receives the preparation.
    DropRequest,
    /// The connection is lost before the participant receives the response.
    DropResponse,
    /// The participant receives the response, and nothing after it. The connection does not end:
    /// the server has lost power.
    StallAfterResponse,
    /// The proxy sends these bytes to the server right after the prepare statement, and drops the
    /// response to them.
    InjectBytes(&'static [u8]),
    /// Not a failure: the server's warnings arrive as a German PostgreSQL server words them.
    TranslateWarnings,
    /// Not a failure: the PostgreSQL server assumes that each client uses KOI8-R until the client
    /// sets another encoding. Likewise, a server behind a pooler does not see the encoding that the
    /// client named when it connected.
    ChangeEncoding,
}

/// Listens at `listen_path` and forwards to the server at `server_path`. `prepare_prefix` is the
/// prefix of a prepare statement. Returns a counter of the accepted connections.
pub(crate) fn start(
    listen_path: &Path,
    server_path: PathBuf,
    prepare_prefix: &'static str,
    fault: Fault,
) -> Arc<AtomicU32> {
    let listener = UnixListener::bind(listen_path).unwrap();
    let fault = Arc::new(Mutex::new(Some(fault).filter(|fault| *fault != Fault::None)));
    let connection_count = Arc::<AtomicU32>::default();
    let shared_count = Arc::clone(&connection_count);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            shared_count.fetch_add(1, SeqCst);
            // Without a server the client finds its connection closed.
            if let Ok(server) = UnixStream::connect(&server_path).await {
                tokio::spawn(serve(client, server, prepare_prefix, Arc::clone(&fault)));
            }
        }
    });
    connection_count
}

/// Like [`start`], without a fault. Setting the returned value closes the client's side of every
/// connection, without the server noticing.
pub(crate) fn start_cuttable(listen_path: &Path, server_path: PathBuf) -> watch::Sender<bool> {
    let listener = UnixListener::bind(listen_path).unwrap();
    let (cut_tx, is_cut) = watch::channel(false);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = UnixStream::connect(&server_path).await.unwrap();
            let mut is_cut = is_cut.clone();
            tokio::spawn(async move {
                let was_cut = tokio::select! {
                    _ = copy_bidirectional(&mut client, &mut server) => false,
                    is_cut = is_cut.wait_for(|is_cut| *is_cut) => is_cut.is_ok(),
                };
                if was_cut {
                    drop(client);
                    core::future::pending::<()>().await;
                }
            });
        }
    });
    cut_tx
}

/// Like [`start`], without a fault. Each use of the returned sender stalls the open connections
/// without closing them, as if the server's machine had lost power and been replaced.
pub(crate) fn start_stallable(listen_path: &Path, server_path: PathBuf) -> watch::Sender<()> {
    let listener = UnixListener::bind(listen_path).unwrap();
    let (stall_tx, stall_rx) = watch::channel(());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = UnixStream::connect(&server_path).await.unwrap();
            let mut stall_rx = stall_rx.clone();
            stall_rx.borrow_and_update();
            tokio::spawn(async move {
                tokio::select! {
                    _ = copy_bidirectional(&mut client, &mut server) => return,
                    Ok(()) = stall_rx.changed() => {}
                }
                core::future::pending::<()>().await;
            });
        }
    });
    stall_tx
}

/// Like [`start`], without a fault. Each connection starts forwarding only after the given delay.
pub(crate) fn start_delayed(listen_path: &Path, server_path: PathBuf, delay: Duration) {
    let listener = UnixListener::bind(listen_path).unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let server_path = server_path.clone();
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                let mut server = UnixStream::connect(&server_path).await.unwrap();
                let _ = copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
}

/// The severity of a notice has two fields: `S` for people, in the language of the server, and `V`.
const SEVERITY_REPLACEMENT: [&[u8]; 2] = [b"SWARNING\0", b"SWARNUNG\0"];
/// The encoding parameter in a client's startup message, and its replacement.
const ENCODING_REPLACEMENT: [&[u8]; 2] = [b"client_encoding\0UTF8\0", b"client_encoding\0KOI8\0"];

fn replace(bytes: &mut [u8], [from, to]: [&[u8]; 2]) {
    let mut offset = 0;
    while let Some(position) = bytes[offset..].windows(from.len()).position(|window| window == from)
    {
        offset += position + to.len();
        bytes[offset - to.len()..offset].copy_from_slice(to);
    }
}

/// Serves one connection until either side ends it, or the fault does.
async fn serve(
    mut client: UnixStream,
    mut server: UnixStream,
    prepare_prefix: &'static str,
    fault: Arc<Mutex<Option<Fault>>>,
) {
    let (mut request_buffer, mut response_buffer) = ([0; 8192], [0; 8192]);
    let translates_warnings = *fault.lock().unwrap() == Some(Fault::TranslateWarnings);
    let changes_encoding = *fault.lock().unwrap() == Some(Fault::ChangeEncoding);
    loop {
        tokio::select! {
            read_result = client.read(&mut request_buffer) => {
                let Ok(read_len @ 1..) = read_result else { return };
                if changes_encoding {
                    replace(&mut request_buffer[..read_len], ENCODING_REPLACEMENT);
                }
                let request = &request_buffer[..read_len];
                let mut windows = request.windows(prepare_prefix.len());
                let is_prepare = windows.any(|window| window == prepare_prefix.as_bytes());
                let fault = fault.lock().unwrap().take_if(|_| is_prepare && !translates_warnings && !changes_encoding);
                if fault == Some(Fault::DropRequest) || server.write_all(request).await.is_err() {
                    return;
                }
                let Some(fault) = fault else { continue };
                let response_len = server.read(&mut response_buffer).await.unwrap();
                if let Fault::KillServer(pid) = fault {
                    let mut kill_command = Command::new("kill");
                    let kill_status = kill_command.args(["-9", &pid.to_string()]).status();
                    assert!(kill_status.unwrap().success(), "the server is not killed");
                }
                if fault == Fault::StallAfterResponse {
                    client.write_all(&response_buffer[..response_len]).await.unwrap();
                    core::future::pending::<()>().await;
                }
                let Fault::InjectBytes(injected_bytes) = fault else { return };
                server.write_all(injected_bytes).await.unwrap();
                let _ = server.read(&mut request_buffer).await.unwrap();
                client.write_all(&response_buffer[..response_len]).await.unwrap();
            }
            read_result = server.read(&mut response_buffer) => {
                let Ok(read_len @ 1..) = read_result else { return };
                if translates_warnings {
                    replace(&mut response_buffer[..read_len], SEVERITY_REPLACEMENT);
                }
                if client.write_all(&response_buffer[..read_len]).await.is_err() {
                    return;
                }
            }
        }
    }
}
