//! Nodes as child processes of this process.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::state_sync::END_OF_FAILURE;
use image_cloud_base::time::now;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

/// The pause between two checks whether a node has ended.
const LOOK: Duration = Duration::from_millis(5);

/// Running nodes. Dropping this kills them. If this process itself is killed, their standard inputs close, which ends the nodes that were
/// started with `--with-parent`.
#[derive(Debug, Default)]
pub struct Processes {
    children: BTreeMap<NodeId, Child>,
    inputs: Inputs,
}

/// The standard inputs of the nodes.
#[derive(Clone, Debug, Default)]
pub struct Inputs(Arc<Mutex<BTreeMap<NodeId, ChildStdin>>>);

impl Inputs {
    /// Ends the simulated failure of a node. The command goes to its standard input, because a failed node ignores the network.
    ///
    /// # Errors
    /// The node is gone.
    pub fn end_failure(&self, node: NodeId) -> io::Result<()> {
        let mut inputs = self.0.lock();
        let input = inputs.get_mut(&node).ok_or(ErrorKind::NotFound)?;
        writeln!(input, "{END_OF_FAILURE}")?;
        input.flush()
    }
}

impl Processes {
    /// Starts a node. The command says where its output goes.
    ///
    /// # Errors
    /// The system refuses, or the node runs already.
    pub fn start(&mut self, node: NodeId, command: &mut Command) -> io::Result<&mut Child> {
        if self.children.contains_key(&node) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        // The node gets a process group of its own, so that Ctrl-C reaches this process alone, which then shuts its nodes down cleanly.
        let mut child = command.stdin(Stdio::piped()).process_group(0).spawn()?;
        if let Some(input) = child.stdin.take() {
            self.inputs.0.lock().insert(node, input);
        }
        Ok(self.children.entry(node).or_insert(child))
    }

    /// Returns the running nodes. One that has ended counts as running until [`ended`](Self::ended) has reported it.
    pub fn running(&self) -> Vec<NodeId> {
        self.children.keys().copied().collect()
    }

    /// The process id of a running node.
    pub fn pid(&self, node: NodeId) -> Option<u32> {
        self.children.get(&node).map(Child::id)
    }

    /// The standard inputs of the nodes, for commands to nodes that ignore the network.
    pub fn inputs(&self) -> Inputs {
        self.inputs.clone()
    }

    /// Sends a signal to a running node.
    ///
    /// # Errors
    /// It does not run.
    pub fn signal(&self, node: NodeId, signal: Signal) -> io::Result<()> {
        // A child keeps its pid until it is waited for, so the signal cannot reach another process.
        let child = self.children.get(&node).ok_or(ErrorKind::NotFound)?;
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    /// Kills a node as a power cut would (kill -9), and waits for its end.
    ///
    /// # Errors
    /// It does not run.
    pub fn kill(&mut self, node: NodeId) -> io::Result<ExitStatus> {
        let mut child = self.children.remove(&node).ok_or(ErrorKind::NotFound)?;
        self.inputs.0.lock().remove(&node);
        child.kill()?;
        child.wait()
    }

    /// Returns the nodes that have ended since the last call, and how each one ended.
    pub fn ended(&mut self) -> Vec<(NodeId, ExitStatus)> {
        self.running().into_iter().filter_map(|node| Some((node, self.ended_one(node)?))).collect()
    }

    /// Returns how this node has ended, if it has ended since the last call.
    pub fn ended_one(&mut self, node: NodeId) -> Option<ExitStatus> {
        let status = self.children.get_mut(&node)?.try_wait().ok()??;
        self.children.remove(&node);
        self.inputs.0.lock().remove(&node);
        Some(status)
    }

    /// Tells all nodes to stop, and kills those that still run after `limit`. Returns the killed ones.
    pub fn stop_all(&mut self, limit: Duration) -> Vec<NodeId> {
        for node in self.running() {
            // A node that has ended meanwhile needs no signal.
            let _ = self.signal(node, Signal::TERM);
        }
        let end = now() + limit;
        while !self.children.is_empty() && now() < end {
            self.ended();
            std::thread::sleep(LOOK);
        }
        let killed = self.running();
        for node in &killed {
            let _ = self.kill(*node);
        }
        killed
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for node in self.running() {
            let _ = self.kill(node);
        }
    }
}
