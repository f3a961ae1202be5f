//! Finds the nodes that run another build than a given binary.
//!
//! A rebuild replaces the file from which a node was started, but the node keeps running the old one. The runner
//! therefore keeps each node's binary open, and compares its contents on request.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use image_cloud_base::platform::fs::is_displaced;
use image_cloud_protocol::id::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// What a runner runs, compared with one binary.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BuildComparison {
    pub running: Vec<NodeId>,
    /// The running nodes with another build.
    pub outdated: Vec<NodeId>,
    /// Whether a restarted node would have another build too, because the runner uses another path.
    pub starts_other_build: bool,
    /// The arguments with which the runner starts a node.
    pub node_arguments: Vec<OsString>,
    /// Whether the runner restarts crashed nodes.
    pub restarts: bool,
}

pub(super) struct RunnerBuilds {
    pub running: BTreeMap<NodeId, Build>,
    pub node_command: Command,
    pub restarts: bool,
}

impl RunnerBuilds {
    /// Blocks while it reads the binaries.
    pub fn compare_with(&self, program: &Path) -> io::Result<BuildComparison> {
        let mut outdated = Vec::new();
        for (node, build) in &self.running {
            if build.differs_from(program)? {
                outdated.push(*node);
            }
        }
        let starts_other_build = match Build::open(self.node_command.get_program().as_ref()) {
            Some(next_build) => next_build.differs_from(program)?,
            None => true,
        };
        Ok(BuildComparison {
            running: self.running.keys().copied().collect(),
            outdated,
            starts_other_build,
            node_arguments: self.node_command.get_args().map(OsString::from).collect(),
            restarts: self.restarts,
        })
    }
}

/// An open binary. The mutex guards its read position.
#[derive(Clone)]
pub(super) struct Build(Arc<Mutex<File>>);

impl Build {
    pub fn open(program: &Path) -> Option<Build> {
        let file = File::open(program).ok()?;
        Some(Build(Arc::new(Mutex::new(file))))
    }

    fn differs_from(&self, program: &Path) -> io::Result<bool> {
        let file = self.0.lock();
        // No system lets a running binary be changed in place, so the same file is the same build.
        if !is_displaced(&file, program) {
            return Ok(false);
        }
        Ok(hash(&file)? != hash(&File::open(program)?)?)
    }
}

fn hash(mut file: &File) -> io::Result<blake3::Hash> {
    file.rewind()?;
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut file, &mut hasher)?;
    Ok(hasher.finalize())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn node_is_outdated_exactly_if_it_started_from_other_contents() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["debug", "release"].map(|name| directory.path().join(name));
        let mut contents = [0_u8; 2];
        for path in &paths {
            fs::write(path, [0]).unwrap();
        }
        let mut runner =
            RunnerBuilds { running: BTreeMap::new(), node_command: Command::new(&paths[0]), restarts: true };
        let mut started_with = BTreeMap::new();
        let mut rng = StdRng::seed_from_u64(1);
        for step in 0..100 {
            let profile = rng.random_range(0..2);
            if rng.random_bool(0.5) {
                contents[profile] = rng.random_range(0..3);
                fs::rename(&paths[profile], directory.path().join(step.to_string())).unwrap();
                fs::write(&paths[profile], [contents[profile]]).unwrap();
            } else {
                let node = NodeId(rng.random_range(1..=3));
                runner.running.insert(node, Build::open(&paths[0]).unwrap());
                started_with.insert(node, contents[0]);
            }

            let comparison = runner.compare_with(&paths[profile]).unwrap();
            let expected = started_with.keys().copied().filter(|node| started_with[node] != contents[profile]);
            assert_eq!(comparison.outdated, Vec::from_iter(expected), "step {step}");
            assert_eq!(comparison.starts_other_build, contents[0] != contents[profile], "step {step}");
        }
    }
}
