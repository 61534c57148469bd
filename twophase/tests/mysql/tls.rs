//! TLS, with URLs as providers print them.

use crate::{
    databases::{bank::Database as _, certificates},
    participant::{Participant, YES, commit, insert_sql},
    servers::Server,
};
use mysql_async::{Conn, Opts};
use rustls::crypto::CryptoProvider;
use twophase::mysql;

pub(crate) async fn each_ssl_mode_verifies_what_it_promises() {
    let (mut server, port) = Server::with_tls().await;
    server.execute_as_root("CREATE TABLE bank.t (id int PRIMARY KEY)").await;
    let dir = server.socket().parent().unwrap().display().to_string();
    let url = |host: &str, query: &str| {
        let query = query.replace("DIR", &dir);
        format!("mysql://bank:secret@{host}:{port}/bank?{query}")
    };
    let (certified_host, uncertified_host) = ("127.0.0.1", "localhost");

    // The tests build rustls so that it picks no provider by itself, as in a program that links
    // two. This must come before `parse`, which also installs one, in this whole test program.
    assert!(CryptoProvider::get_default().is_none());
    let opts = Opts::from_url(&url(certified_host, "require_ssl=true&verify_ca=false"));
    let mut participant = Participant::start(opts.unwrap()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query("SELECT id FROM t").await, ["1"]);

    let connect = async |host: &str, query: &str| {
        let connection = Conn::new(mysql::parse(&url(host, query)).unwrap()).await?;
        connection.disconnect().await
    };
    // The role may connect only over TLS.
    let verify_identity_query = "ssl-mode=VERIFY_IDENTITY&ssl-ca=DIR/ca.pem";
    for (host, query) in [
        (uncertified_host, "ssl-mode=REQUIRED"),
        (certified_host, "ssl-mode=VERIFY_CA&ssl-ca=DIR/ca.pem"),
        (certified_host, verify_identity_query),
    ] {
        connect(host, query).await.expect(query);
    }
    for (host, query, expected_error) in [
        (uncertified_host, verify_identity_query, "not valid for name"),
        (certified_host, "ssl-mode=VERIFY_IDENTITY", "UnknownIssuer"),
        (certified_host, "ssl-ca=DIR/other-ca.pem", "UnknownIssuer"),
        (certified_host, "ssl-mode=REQUIRED&ssl-ca=DIR/other-ca.pem", "UnknownIssuer"),
        (certified_host, "ssl-mode=DISABLED", "Access denied"),
    ] {
        let message = connect(host, query).await.expect_err(query).to_string();
        assert!(message.contains(expected_error), "{query}: {message}");
    }
    server.execute_as_root("ALTER USER bank@'127.0.0.1' REQUIRE X509").await;
    assert!(connect(certified_host, verify_identity_query).await.is_err());
    let mutual_tls_query =
        format!("{verify_identity_query}&ssl-cert=DIR/client.pem&ssl-key=DIR/client.key");
    connect(certified_host, &mutual_tls_query).await.unwrap();

    // The native client accepts these certificates. The client library cannot be made to.
    let connect_error = async |query: &str| {
        let error = connect(certified_host, query).await.expect_err(query);
        mysql::MysqlError::from(error).to_string()
    };
    certificates::self_sign(dir.as_ref(), |_| {});
    server.restart_with(&[]).await;
    let self_signed_error = connect_error("ssl-ca=DIR/server.pem").await;
    assert!(self_signed_error.contains("CA:FALSE"), "{self_signed_error}");
    certificates::use_version_1(dir.as_ref());
    server.restart_with(&[]).await;
    for query in ["ssl-mode=REQUIRED", &mutual_tls_query] {
        let version_1_error = connect_error(query).await;
        assert!(version_1_error.contains("X.509 version 3"), "{version_1_error}");
    }
}
