//! The hardware of a remote machine, for reports.

use super::shell::Shell;
use bench::report::{environment::parse_cpu_model, model::Machine};

/// Queries the machine, as Linux or as macOS. A value that it does not report stays unknown.
pub(super) async fn describe(shell: &Shell, name: String) -> Machine {
    let query = async |script: &str| {
        let output = shell.run_script(&format!("{{ {script}; }} 2>/dev/null")).await;
        output.ok().filter(|output| !output.is_empty())
    };
    let query_number = async |script: &str| query(script).await?.trim().parse::<u64>().ok();
    let mut machine = Machine::default();
    machine.name = name;
    machine.cpu = match query("sort -u /proc/cpuinfo").await {
        Some(cpuinfo) => parse_cpu_model(&cpuinfo),
        None => query("sysctl -n machdep.cpu.brand_string").await,
    };
    machine.cores = query_number("nproc || sysctl -n hw.ncpu").await;
    machine.memory_bytes = match query_number("grep MemTotal /proc/meminfo | tr -cd 0-9").await {
        Some(kibibytes) => kibibytes.checked_mul(1024),
        None => query_number("sysctl -n hw.memsize").await,
    };
    machine.kernel = query("uname -sr").await;
    machine
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::{
        super::{OpenShells, ssh::tests::fake_ssh},
        *,
    };

    #[tokio::test]
    async fn hardware_is_read_from_the_host_or_stays_unknown() {
        let shells = OpenShells::default();
        let shell = Shell::open(&fake_ssh("exec sh -c \"$2\""), &shells).await;
        let shell = shell.expect("there is a shell");
        shell.enqueue_script("nproc() { echo 96; }");
        let machine = describe(&shell, "db1".to_owned()).await;
        assert_eq!(machine.cores, Some(96));
        assert!(machine.memory_bytes > Some(1 << 26), "{machine}");
        assert!(machine.to_string().contains("Linux"), "{machine}");

        shell.enqueue_script("unset -f nproc; PATH=/nonexistent");
        assert_eq!(describe(&shell, String::new()).await, Machine::default());
    }
}
