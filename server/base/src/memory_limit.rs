//! How much memory this process may use.

use std::fs::read_to_string;
use std::path::Path;

/// Returns the lowest memory limit of this process's cgroup and its ancestors, or the host's memory if that is less. Returns
/// `None` if the system reports neither.
pub fn memory_limit_bytes() -> Option<u64> {
    // macOS has no `/proc`.
    limit_below(Path::new("/")).or_else(flightcache_guard::host_memory_bytes)
}

fn limit_below(root: &Path) -> Option<u64> {
    let cgroups = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    cgroups.lines().filter_map(|line| cgroup_limit(root, line)).chain(host_memory(root)).min()
}

/// Returns the memory limit for one line of `/proc/self/cgroup`, such as `0::/path` in cgroup v2 or `4:memory:/path` in v1.
///
/// A container may see its own cgroup mounted as the root, while the line has the host's path. Checking every ancestor up to
/// the root covers that case too.
fn cgroup_limit(root: &Path, line: &str) -> Option<u64> {
    let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
    let (mount, file) = if controllers.is_empty() {
        ("sys/fs/cgroup", "memory.max")
    } else if controllers.split(',').any(|controller| controller == "memory") {
        ("sys/fs/cgroup/memory", "memory.limit_in_bytes")
    } else {
        return None;
    };
    // Without a limit, cgroup v2 reports `max`, and v1 reports a number larger than any host's memory.
    let limit = |group: &Path| read_to_string(root.join(mount).join(group).join(file)).ok()?.trim().parse::<u64>().ok();
    Path::new(group.trim_start_matches('/')).ancestors().filter_map(limit).min()
}

fn host_memory(root: &Path) -> Option<u64> {
    let info = read_to_string(root.join("proc/meminfo")).ok()?;
    let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(cgroups: &str, limits: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("proc/meminfo", "MemTotal:       16 kB\nMemFree:        1 kB\n");
        write("proc/self/cgroup", cgroups);
        for (path, text) in limits {
            write(&format!("sys/fs/cgroup/{path}"), text);
        }
        limit_below(root.path())
    }

    #[test]
    fn the_lowest_limit_counts() {
        assert_eq!(limit("", &[]), Some(16_384));
        assert_eq!(limit("0::/\n", &[("memory.max", "max\n")]), Some(16_384));
        assert_eq!(limit("0::/\n", &[("memory.max", "4096\n")]), Some(4_096));
        assert_eq!(limit("0::/pod/app\n", &[("pod/memory.max", "2048\n"), ("pod/app/memory.max", "max\n")]), Some(2_048));
        let version_1 = "5:cpu:/other\n4:memory:/docker/a\n0::/\n";
        assert_eq!(limit(version_1, &[("memory/memory.limit_in_bytes", "1024\n")]), Some(1_024));
        assert_eq!(limit(version_1, &[("memory/docker/a/memory.limit_in_bytes", "9223372036854771712\n")]), Some(16_384));
    }
}
