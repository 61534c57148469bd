//! Scrapes the nodes as a monitoring system does, and checks their metrics and readiness.

use super::{LIVENESS_TIMEOUT, POLL_INTERVAL, cluster::Cluster, violation};
use consensus_core::{NodeId, Violation};
use std::collections::BTreeMap;
use tokio::time::sleep;

/// The samples of one process's last scrape, by series.
#[derive(Default)]
pub(super) struct Scraper(BTreeMap<String, f64>);

impl Scraper {
    pub(super) fn scrape(&mut self, cluster: &Cluster, node: NodeId, page: &str) {
        match self.check(page) {
            Ok(()) => cluster.count_check("valid_metrics", 1),
            Err(defect) => {
                cluster.report_violation("valid_metrics", format!("node {node}: {defect}"))
            }
        }
    }

    /// Prometheus rejects a page that repeats a series, and takes a falling counter for a restart.
    fn check(&mut self, page: &str) -> Result<(), String> {
        let previous_samples = std::mem::take(&mut self.0);
        for line in page.lines().filter(|line| !line.starts_with('#')) {
            let (series, value) = line.rsplit_once(' ').unwrap_or((line, ""));
            let value = value.parse::<f64>().ok().filter(|value| *value >= 0.0);
            let value = value.ok_or_else(|| format!("`{line}` has no valid value"))?;
            if self.0.insert(series.to_owned(), value).is_some() {
                return Err(format!("`{series}` is repeated"));
            }
            let is_counter = series.split('{').take(1).any(|name| name.ends_with("_total"));
            if let Some(previous_value) = previous_samples
                .get(series)
                .filter(|previous_value| is_counter && **previous_value > value)
            {
                return Err(format!("`{series}` has fallen from {previous_value} to {value}"));
            }
        }
        Ok(())
    }
}

/// Waits until all members report that they are ready, as they must once the faults have ended.
pub(super) async fn wait_until_ready(cluster: &Cluster) -> Result<(), Violation> {
    let deadline = cluster.world.elapsed().max(cluster.faults_end_at.get()) + LIVENESS_TIMEOUT;
    cluster.readiness.borrow_mut().clear();
    loop {
        let readiness_by_node = cluster.readiness.borrow().clone();
        let is_ready = |node: &NodeId| readiness_by_node.get(node) == Some(&Ok(()));
        if cluster.members().iter().all(is_ready) {
            cluster.count_check("readiness", 1);
            return Ok(());
        }
        if cluster.world.elapsed() >= deadline {
            return Err(violation("readiness", format!("{readiness_by_node:?}")));
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flawed_pages_are_rejected() {
        for (page, is_valid) in [
            ("# HELP a\nsent_total{to=\"1\"} 5\nopen 0", true),
            ("sent_total{to=\"1\"} 4", false),
            ("open 1\nopen 1", false),
            ("open NaN", false),
        ] {
            let mut scraper = Scraper::default();
            assert_eq!(scraper.check("sent_total{to=\"1\"} 5\nopen 3"), Ok(()));
            assert_eq!(scraper.check(page).is_ok(), is_valid, "{page}");
        }
    }
}
