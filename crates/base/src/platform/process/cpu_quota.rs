//! The CPU quota of this process's control group, as set by `docker run --cpus`. Only Linux has these files.

use std::path::Path;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuQuota {
    pub cores: f64,
    /// The total length of the periods in which the group used up its quota.
    pub throttled: Duration,
}

/// Returns the lowest quota of the group and its ancestors, if there is one.
pub fn cpu_quota() -> Option<CpuQuota> {
    read_quota(&|path| std::fs::read_to_string(path).ok())
}

fn read_quota(read: &dyn Fn(&Path) -> Option<String>) -> Option<CpuQuota> {
    let quota_in = |directory: &Path| {
        let file = |name| read(&directory.join(name));
        let limit = file("cpu.max").or_else(|| Some(file("cpu.cfs_quota_us")? + " " + &file("cpu.cfs_period_us")?))?;
        // Without a quota, the first field is `max` or -1.
        let mut micros = limit.split_whitespace().map(|field| field.parse::<u64>().ok().filter(|micros| *micros > 0));
        let (quota, period) = (micros.next()??, micros.next()??);
        let periods = file("cpu.stat")?.lines().find_map(|line| line.strip_prefix("nr_throttled ")?.parse().ok())?;
        Some(CpuQuota {
            cores: quota as f64 / period as f64,
            throttled: Duration::from_micros(period.saturating_mul(periods)),
        })
    };
    let memberships = read(Path::new("/proc/self/cgroup"))?;
    let groups = memberships.lines().filter_map(|line| match line.split_once(':')?.1.split_once(":/")? {
        ("", group) => Some(("/sys/fs/cgroup", group)),
        (controllers, group) => {
            controllers.split(',').any(|name| name == "cpu").then_some(("/sys/fs/cgroup/cpu", group))
        }
    });
    // A container may have its own group mounted at the root.
    let directories =
        groups.flat_map(|(root, group)| Path::new(group).ancestors().map(move |group| Path::new(root).join(group)));
    directories.filter_map(|directory| quota_in(&directory)).min_by(|left, right| left.cores.total_cmp(&right.cores))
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
}
