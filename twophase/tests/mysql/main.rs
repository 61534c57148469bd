//! MariaDB as a participant, on servers that these tests start themselves: `mariadbd` and
//! `mariadb-install-db` are looked for in `PATH` and in `/usr/sbin`. `MYSQLD=/path/to/mysqld` runs them on MySQL.
//! The tests are ignored unless they are asked for, and then fail without a server or without the feature `mysql`.
#![allow(clippy::unwrap_used)]

#[cfg(feature = "mysql")]
mod connections;
#[path = "../databases/mod.rs"]
mod databases;
#[cfg(feature = "mysql")]
mod defaults;
#[cfg(feature = "mysql")]
mod outcomes;
#[cfg(feature = "mysql")]
mod participant;
#[cfg(feature = "mysql")]
mod servers;
#[cfg(feature = "mysql")]
mod starts;
#[cfg(feature = "mysql")]
mod tls;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod transfers;
#[cfg(feature = "mysql")]
mod votes;

/// The other bank of a payment.
#[cfg(all(feature = "mysql", feature = "postgres"))]
#[path = "../postgres/servers.rs"]
#[allow(dead_code)]
mod postgres_servers;

macro_rules! tests {
    ($($module:ident::$test:ident),* $(,)?) => {
        const TESTS: &[&str] = &[$(stringify!($test)),*];
        mod with_mariadb {$(
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "needs a MariaDB server: run `.ci/long twophase`"]
            async fn $test() {
                #[cfg(feature = "mysql")]
                crate::$module::$test().await;
                #[cfg(not(feature = "mysql"))]
                panic!("this test needs the feature `mysql`");
            }
        )*}
    };
}

/// Tests that need both a MySQL and a PostgreSQL server.
macro_rules! payment_tests {
    ($($test:ident),* $(,)?) => {
        const PAYMENT_TESTS: &[&str] = &[$(stringify!($test)),*];
        mod with_mariadb_with_postgresql {$(
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "needs a MariaDB and a PostgreSQL server: run `.ci/long twophase`"]
            async fn $test() {
                #[cfg(all(feature = "mysql", feature = "postgres"))]
                crate::transfers::$test().await;
                #[cfg(not(all(feature = "mysql", feature = "postgres")))]
                panic!("this test needs the features `mysql` and `postgres`");
            }
        )*}
    };
}

payment_tests! {
    a_payment_commits_over_tls,
    another_amount_under_the_same_name_is_rejected,
    a_payment_survives_kill_9_at_every_step,
    payments_are_conserved_with_a_kill_in_every_tenth_payment,
}

tests! {
    starts::an_unsafe_server_is_rejected_by_its_setting,
    starts::a_table_without_transactions_stops_new_work,
    starts::a_table_that_is_being_created_delays_no_work,
    starts::a_role_is_told_its_missing_privileges,
    defaults::a_null_in_the_outcome_table_blocks_no_recovery,
    defaults::work_that_waits_for_a_row_commits_whatever_the_defaults,
    tls::each_ssl_mode_verifies_what_it_promises,
    votes::work_is_voted_as_it_ends,
    votes::work_leaves_nothing_behind,
    votes::rows_that_were_read_stay_locked_until_the_outcome,
    votes::written_rows_are_counted_in_every_sql_mode,
    votes::text_arrives_unchanged_on_a_used_connection,
    starts::a_first_start_waits_for_a_read_only_server,
    starts::two_participants_share_a_database,
    starts::a_participant_touches_nothing_while_another_has_its_name,
    votes::settings_of_the_address_hold_for_every_transaction,
    votes::a_lost_response_to_prepare_is_looked_up,
    connections::payments_use_the_connections_of_those_before,
    connections::one_silent_connection_stands_for_all_idle_ones,
    outcomes::a_commit_without_its_row_is_not_done,
    outcomes::a_backup_that_locks_all_tables_delays_outcomes,
    outcomes::a_commit_waits_for_a_read_only_server,
    outcomes::an_old_primary_is_noticed_and_not_used,
    outcomes::payments_without_a_pause_reach_the_new_primary,
    outcomes::an_outcome_goes_to_the_new_primary,
    outcomes::a_restored_dump_is_noticed,
    outcomes::a_limit_for_queries_hides_no_commit,
    outcomes::a_lost_machine_holds_nothing_for_long,
    outcomes::a_manually_finished_transaction_is_listed_until_it_is_settled,
    votes::work_that_is_given_up_is_stopped,
    outcomes::more_transactions_are_in_doubt_than_there_are_connections,
    starts::a_start_reports_its_prepared_transactions_and_leaves_others_alone,
    votes::a_deadlock_is_a_no_even_if_the_work_hides_it,
    outcomes::a_server_killed_among_transactions_keeps_every_guarantee,
}

#[test]
fn each_mysql_row_of_the_docs_has_its_test() {
    databases::assert_each_row_names_a_test("MariaDB and MySQL", &[TESTS, PAYMENT_TESTS].concat());
}
