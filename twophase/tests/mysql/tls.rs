//! TLS, with URLs as providers print them.

use crate::{
    databases::{bank::Database as _, certificates},
    participant::{Participant, YES, commit, insert},
    servers::Server,
};
use mysql_async::{Conn, Opts};
use rustls::crypto::CryptoProvider;
use twophase::mysql;

pub(crate) async fn each_ssl_mode_verifies_what_it_promises() {
    let (mut server, port) = Server::with_tls().await;
    server.run("CREATE TABLE bank.t (id int PRIMARY KEY)").await;
    let dir = server.socket().parent().unwrap().display().to_string();
    let url = |host: &str, query: &str| {
        let query = query.replace("DIR", &dir);
        format!("mysql://bank:secret@{host}:{port}/bank?{query}")
    };
    let (certified_host, unnamed) = ("127.0.0.1", "localhost");

    // The tests build rustls so that it picks no provider by itself, as in a program that links
    // two. This must come before `parse`, which also installs one, in this whole test program.
    assert!(CryptoProvider::get_default().is_none());
    let opts = Opts::from_url(&url(certified_host, "require_ssl=true&verify_ca=false"));
    let mut participant = Participant::start(opts.unwrap()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, &insert(1)).await, YES);
    participant.end(commit(1)).await;
    assert_eq!(server.query("SELECT id FROM t").await, ["1"]);

    let connect = async |host: &str, query: &str| {
        let connection = Conn::new(mysql::parse(&url(host, query)).unwrap()).await?;
        connection.disconnect().await
    };
    // The role may connect only over TLS.
    let identity = "ssl-mode=VERIFY_IDENTITY&ssl-ca=DIR/ca.pem";
    for (host, query) in [
        (unnamed, "ssl-mode=REQUIRED"),
        (certified_host, "ssl-mode=VERIFY_CA&ssl-ca=DIR/ca.pem"),
        (certified_host, identity),
    ] {
        connect(host, query).await.expect(query);
    }
    for (host, query, error) in [
        (unnamed, identity, "not valid for name"),
        (certified_host, "ssl-mode=VERIFY_IDENTITY", "UnknownIssuer"),
        (certified_host, "ssl-ca=DIR/other-ca.pem", "UnknownIssuer"),
        (
            certified_host,
            "ssl-mode=REQUIRED&ssl-ca=DIR/other-ca.pem",
            "UnknownIssuer",
        ),
        (certified_host, "ssl-mode=DISABLED", "Access denied"),
    ] {
        let rejected = connect(host, query).await.expect_err(query).to_string();
        assert!(rejected.contains(error), "{query}: {rejected}");
    }
    server.run("ALTER USER bank@'127.0.0.1' REQUIRE X509").await;
    assert!(connect(certified_host, identity).await.is_err());
    let mutual = format!("{identity}&ssl-cert=DIR/client.pem&ssl-key=DIR/client.key");
    connect(certified_host, &mutual).await.unwrap();

    // The native client accepts these certificates. The client library cannot be made to.
    let error = async |query: &str| {
        let error = connect(certified_host, query).await.expect_err(query);
        mysql::MysqlError::from(error).to_string()
    };
    certificates::self_sign(dir.as_ref(), |_| {});
    server.restart_with(&[]).await;
    let self_signed = error("ssl-ca=DIR/server.pem").await;
    assert!(self_signed.contains("CA:FALSE"), "{self_signed}");
    certificates::use_version_1(dir.as_ref());
    server.restart_with(&[]).await;
    for query in ["ssl-mode=REQUIRED", &mutual] {
        let old = error(query).await;
        assert!(old.contains("X.509 version 3"), "{old}");
    }
}
