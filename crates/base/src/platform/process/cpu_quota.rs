//! The CPU quota of this process's control group, as set by `docker run --cpus`. Only Linux has control groups.
//!
//! A group may use a fixed amount of CPU time, its quota, in each period. It is then throttled until the period ends.

use std::path::Path;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuQuota {
    /// The quota divided by the period, e.g. 1.5 for `--cpus 1.5`.
    pub cores: f64,
    /// The total length of the periods in which the group used up its quota.
    pub throttled: Duration,
}

/// Returns the lowest quota of the group and its ancestors, if there is one.
pub fn cpu_quota() -> Option<CpuQuota> {
    read_quota(&|path| std::fs::read_to_string(path).ok())
}

/// Like [`cpu_quota`], but reads files with `read`, which tests replace.
fn read_quota(read: &dyn Fn(&Path) -> Option<String>) -> Option<CpuQuota> {
    let memberships = read(Path::new("/proc/self/cgroup"))?;
    let mut quotas = Vec::new();
    for (mount_point, group) in memberships.lines().filter_map(parse_membership) {
        // The last ancestor is the mount point itself. Inside a container, that may be the container's own group.
        for ancestor in Path::new(group).ancestors() {
            let directory = Path::new(mount_point).join(ancestor);
            if let Some(quota) = read_group_quota(&directory, read) {
                quotas.push(quota);
            }
        }
    }
    quotas.into_iter().min_by(|left, right| left.cores.total_cmp(&right.cores))
}

/// Parses a line of the form `ID:CONTROLLERS:/GROUP` into the mount point of its hierarchy and the group's path below
/// that. Returns `None` for a hierarchy that does not control the CPU.
fn parse_membership(line: &str) -> Option<(&'static str, &str)> {
    let (_id, rest) = line.split_once(':')?;
    let (controllers, group) = rest.split_once(":/")?;
    if controllers.is_empty() {
        // cgroup v2 has a single hierarchy for all controllers.
        Some(("/sys/fs/cgroup", group))
    } else if controllers.split(',').any(|name| name == "cpu") {
        Some(("/sys/fs/cgroup/cpu", group))
    } else {
        None
    }
}

/// Returns the quota of the group in `directory`, if it has one.
fn read_group_quota(directory: &Path, read: &dyn Fn(&Path) -> Option<String>) -> Option<CpuQuota> {
    let read_group_file = |name| read(&directory.join(name));
    // cgroup v2 has `QUOTA PERIOD` in one file, and v1 has a file for each.
    let quota_and_period = match read_group_file("cpu.max") {
        Some(text) => text,
        None => read_group_file("cpu.cfs_quota_us")? + " " + &read_group_file("cpu.cfs_period_us")?,
    };
    let mut fields = quota_and_period.split_whitespace();
    // Without a quota, the first field is `max` or -1, which fails to parse as a `u64`, so the result is `None`.
    let quota_micros: u64 = fields.next()?.parse().ok()?;
    let period_micros: u64 = fields.next()?.parse().ok()?;
    if quota_micros == 0 || period_micros == 0 {
        return None;
    }

    let statistics = read_group_file("cpu.stat")?;
    let throttled_periods = statistics.lines().find_map(|line| line.strip_prefix("nr_throttled ")?.parse().ok())?;
    Some(CpuQuota {
        cores: quota_micros as f64 / period_micros as f64,
        throttled: Duration::from_micros(period_micros.saturating_mul(throttled_periods)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_is_read_from_both_versions() {
        let files = [
            ("cpu/cpu.cfs_quota_us", "30000\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
            ("cpu/cpu.stat", "nr_periods 52\nnr_throttled 50\nthrottled_time 3498130912\nnr_bursts 0\nburst_time 0\n"),
            ("a.slice/cpu.max", "75000 50000\n"),
            (
                "a.slice/cpu.stat",
                "usage_usec 9\nuser_usec 5\nsystem_usec 4\nnr_periods 41\nnr_throttled 40\nthrottled_usec 7\n",
            ),
            ("a.slice/b.scope/cpu.max", "max 100000\n"),
        ];
        for (groups, expected) in [
            ("5:cpuset:/docker/1f\n4:cpu,cpuacct:/docker/1f\n0::/\n", Some((0.3, 5))),
            ("0::/a.slice/b.scope\n", Some((1.5, 2))),
            ("5:cpuset:/\n0::/other.slice\n", None),
        ] {
            let read = |path: &Path| match path.strip_prefix("/sys/fs/cgroup") {
                Ok(path) => Some(files.iter().find(|(name, _)| Path::new(name) == path)?.1.to_owned()),
                Err(_) => Some(groups.to_owned()),
            };
            assert_eq!(read_quota(&read).map(|quota| (quota.cores, quota.throttled.as_secs())), expected, "{groups}");
        }
    }

    #[test]
    fn smallest_quota_of_nested_groups_applies() {
        let files = [
            ("cgroup", "0::/a/b/c"),
            ("a/cpu.max", "300000 100000"),
            ("b/cpu.max", "50000 100000"),
            ("c/cpu.max", "200000 100000"),
            ("cpu.stat", "nr_throttled 70"),
        ];
        let read = |path: &Path| Some(files.iter().find(|(name, _)| path.ends_with(name))?.1.to_owned());
        assert_eq!(read_quota(&read), Some(CpuQuota { cores: 0.5, throttled: Duration::from_secs(7) }));
    }
}
