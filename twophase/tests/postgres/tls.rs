//! TLS, with connection strings as providers print them.

use crate::{
    databases::{bank::Database as _, certificates},
    participant::{Participant, SqlWork, YES, commit},
    servers::Server,
};
use consensus_core::{ClusterId, NodeId};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, date_time_ymd};
use twophase::postgres::{self, Postgres, Settings};

/// Whether the connection is encrypted and has a client certificate, or the error.
async fn connect(connection_string: &str) -> Result<(bool, bool), String> {
    let (config, tls) = postgres::parse(connection_string).unwrap();
    let connect_result = config.connect(tls).await;
    let (client, connection) = connect_result.map_err(|error| net_quic::explain(&error))?;
    tokio::spawn(connection);
    let sql = "SELECT ssl, client_dn IS NOT NULL FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    let row = client.query_one(sql, &[]).await.unwrap();
    Ok((row.get(0), row.get(1)))
}

pub(crate) async fn each_sslmode_verifies_what_it_promises() {
    let (mut server, port) = Server::with_tls().await;
    server.query("CREATE TABLE t (id int)").await;
    let dir = server.socket_dir().display().to_string();
    let url = |host: &str, query: &str| {
        let query = query.replace("DIR", &dir);
        format!("postgresql://bank:secret@{host}:{port}/postgres?{query}")
    };
    let (certified_host, uncertified_host) = ("127.0.0.1", "localhost");
    let verify_full_query = "sslmode=verify-full&sslrootcert=DIR/ca.pem";
    for (host, query) in [
        (certified_host, verify_full_query),
        (uncertified_host, "sslmode=verify-ca&sslrootcert=DIR/ca.pem"),
        (uncertified_host, "sslmode=require&channel_binding=require"),
        (uncertified_host, ""),
    ] {
        assert_eq!(connect(&url(host, query)).await, Ok((true, false)), "{query}");
    }
    let mutual_tls_query =
        format!("{verify_full_query}&sslcert=DIR/client.pem&sslkey=DIR/client.key");
    assert_eq!(connect(&url(certified_host, &mutual_tls_query)).await, Ok((true, true)));
    for (host, query, expected_error) in [
        (uncertified_host, verify_full_query, "not valid for name"),
        (certified_host, "sslmode=verify-full&sslrootcert=DIR/other-ca.pem", "UnknownIssuer"),
        (certified_host, "sslmode=verify-ca&sslrootcert=DIR/other-ca.pem", "UnknownIssuer"),
        (certified_host, "sslmode=require&sslrootcert=DIR/other-ca.pem", "UnknownIssuer"),
        (certified_host, "sslmode=disable", "pg_hba.conf"),
    ] {
        let message = connect(&url(host, query)).await.unwrap_err();
        // If `localhost` also resolves to ::1, the error may be that of the address tried last.
        let is_other_address = host == uncertified_host && message.contains("error connecting");
        assert!(message.contains(expected_error) || is_other_address, "{query}: {message}");
    }

    let (config, tls) = postgres::parse(&url(certified_host, &mutual_tls_query)).unwrap();
    let settings = Settings::new(config, ClusterId(7));
    // A constructor without a connector must not fall back to plain text.
    let plain_text_error = Postgres::start(settings.clone(), SqlWork).await.unwrap_err();
    assert!(plain_text_error.to_string().contains("TLS"), "{plain_text_error}");
    // The connector picks up renewed files.
    certificates::write(server.socket_dir());
    server.process_mut().stop_with_signal("-INT");
    server.restart().await;
    let start_result = Postgres::start_as_with(NodeId(2), settings, SqlWork, tls).await;
    let mut participant = Participant::new(start_result.unwrap());
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, "INSERT INTO t VALUES (1)").await, YES);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query("SELECT id FROM t").await, ["1"]);
}

pub(crate) async fn self_signed_and_old_certificates_work_or_name_the_remedy() {
    let (mut server, port) = Server::with_tls().await;
    let dir = server.socket_dir().to_owned();
    let assert_connect_result = async |parameters: &str, expected: Result<(), &str>| {
        let parameters = parameters.replace("DIR", dir.to_str().unwrap());
        let address = format!("hostaddr=127.0.0.1 port={port} dbname=postgres");
        let result = connect(&format!("{address} user=bank password=secret {parameters}")).await;
        match (result, expected) {
            (Ok(actual), Ok(())) => assert_eq!(actual, (true, parameters.contains("sslcert"))),
            (Err(error), Err(expected)) => assert!(error.contains(expected), "{error}"),
            (result, _) => panic!("{parameters}: {result:?}, expected {expected:?}"),
        }
    };
    // The results for the subject alternative name, and for the common name.
    type Case = (fn(&mut CertificateParams), [Result<(), &'static str>; 2]);
    let cases: [Case; 5] = [
        (|_| {}, [Ok(()), Err("subjectAltName")]),
        (|params| params.subject_alt_names.clear(), [Err("subjectAltName"), Ok(())]),
        (|params| params.not_after = date_time_ymd(2001, 1, 1), [Err("renew"); 2]),
        (|params| params.not_before = date_time_ymd(3001, 1, 1), [Err("clock"); 2]),
        (
            |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            [Err("serverAuth"); 2],
        ),
    ];
    for (adjust_params, expected_results) in cases {
        std::fs::copy(dir.join("server.pem"), dir.join("previous.pem")).unwrap();
        certificates::self_sign(&dir, adjust_params);
        server.process_mut().stop_with_signal("-INT");
        server.restart().await;
        for (host, expected) in ["127.0.0.1", "localhost"].into_iter().zip(expected_results) {
            let verify_full_parameters =
                format!("host={host} sslmode=verify-full sslrootcert=DIR/server.pem");
            assert_connect_result(&verify_full_parameters, expected).await;
        }
        // The same subject with another key is not trusted.
        let previous_root_parameters = "sslmode=verify-ca sslrootcert=DIR/previous.pem";
        assert_connect_result(previous_root_parameters, Err("invalid peer certificate")).await;
    }

    certificates::use_version_1(&dir);
    for version in ["TLSv1.2", "TLSv1.3"] {
        let max_version_sql = format!("ALTER SYSTEM SET ssl_max_protocol_version = '{version}'");
        server.query(&max_version_sql).await;
        server.process_mut().stop_with_signal("-INT");
        server.restart().await;
        assert_connect_result(
            "sslmode=require sslcert=DIR/client.pem sslkey=DIR/client.key",
            Ok(()),
        )
        .await;
        assert_connect_result("sslmode=verify-ca sslrootcert=DIR/ca.pem", Err("X.509 version 3"))
            .await;
    }
}
