//! Manages nodes as child processes.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::platform::process::threads::explain_limit;
use image_cloud_base::platform::process::{set_own_process_group, terminate};
use image_cloud_base::time::now;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::state_sync::{RECOVER_COMMAND, STOP_COMMAND};
use parking_lot::Mutex;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A set of node processes, killed on drop. If this process is killed, their stdin pipes close, which stops nodes
/// started with `--with-parent`.
#[derive(Debug, Default)]
pub struct NodeProcesses {
    children: BTreeMap<NodeId, Child>,
    inputs: StdinHandles,
}

/// The nodes' stdin pipes.
#[derive(Clone, Debug, Default)]
pub struct StdinHandles(Arc<Mutex<BTreeMap<NodeId, ChildStdin>>>);

impl StdinHandles {
    /// Ends a node's simulated failure. The command is sent over stdin because a failed node ignores the network.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn end_failure(&self, node: NodeId) -> io::Result<()> {
        let mut inputs = self.0.lock();
        let input = inputs.get_mut(&node).ok_or(ErrorKind::NotFound)?;
        writeln!(input, "{RECOVER_COMMAND}")?;
        input.flush()
    }

    fn insert(&self, node: NodeId, input: ChildStdin) {
        self.0.lock().insert(node, input);
    }

    fn close(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    /// Asks a node to stop, and closes its stdin.
    fn stop(&self, node: NodeId) -> io::Result<()> {
        let mut input = self.0.lock().remove(&node).ok_or(ErrorKind::NotFound)?;
        writeln!(input, "{STOP_COMMAND}")
    }
}

impl NodeProcesses {
    /// Spawns a node. The caller configures its output on `command`.
    ///
    /// # Errors
    /// Fails if the node is already running or cannot be spawned.
    pub fn start(&mut self, node: NodeId, command: &mut Command) -> io::Result<&mut Child> {
        if self.children.contains_key(&node) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        // Use a separate process group, so that Ctrl-C reaches only this process, which then shuts the nodes down
        // cleanly.
        let mut child = set_own_process_group(command).stdin(Stdio::piped()).spawn().map_err(explain_limit)?;
        if let Some(input) = child.stdin.take() {
            self.inputs.insert(node, input);
        }
        Ok(self.children.entry(node).or_insert(child))
    }

    /// Returns the running nodes, including exited ones that [`reap`](Self::reap) has not reported yet.
    pub fn running(&self) -> Vec<NodeId> {
        self.children.keys().copied().collect()
    }

    /// The process ID of a running node.
    pub(crate) fn pid(&self, node: NodeId) -> Option<u32> {
        self.children.get(&node).map(Child::id)
    }

    /// The nodes' stdin pipes, for sending commands to nodes that ignore the network.
    pub fn inputs(&self) -> StdinHandles {
        self.inputs.clone()
    }

    /// Asks a node to shut down gracefully, with SIGTERM. On Windows the request goes to stdin, so the node must have
    /// been started with `--with-parent`.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub(crate) fn request_stop(&self, node: NodeId) -> io::Result<()> {
        // A child's PID is not reused until it is reaped, so the signal cannot reach another process.
        let child = self.children.get(&node).ok_or(ErrorKind::NotFound)?;
        match terminate(child) {
            Err(error) if error.kind() == ErrorKind::Unsupported => self.inputs.stop(node),
            result => result,
        }
    }

    /// Kills a node without waiting, so that [`reap`](Self::reap) reports its exit.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub(crate) fn start_kill(&mut self, node: NodeId) -> io::Result<()> {
        self.children.get_mut(&node).ok_or(ErrorKind::NotFound)?.kill()
    }

    /// Kills a node, simulating a crash, and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn kill(&mut self, node: NodeId) -> io::Result<ExitStatus> {
        let mut child = self.children.remove(&node).ok_or(ErrorKind::NotFound)?;
        let status = child.kill().and_then(|()| child.wait());
        // A node that saw its stdin close would shut down gracefully, and transfer its leadership.
        self.inputs.close(node);
        status
    }

    /// Reaps the nodes that have exited since the last call and returns their exit statuses.
    pub fn reap(&mut self) -> Vec<(NodeId, ExitStatus)> {
        let mut exited = Vec::new();
        for node in self.running() {
            if let Some(status) = self.reap_node(node) {
                exited.push((node, status));
            }
        }
        exited
    }

    /// Reaps `node` and returns its exit status, if it has exited.
    pub(crate) fn reap_node(&mut self, node: NodeId) -> Option<ExitStatus> {
        let child = self.children.get_mut(&node)?;
        let Ok(Some(status)) = child.try_wait() else { return None };
        self.children.remove(&node);
        self.inputs.close(node);
        Some(status)
    }

    /// Asks all nodes to stop and kills those still running after `timeout`. Returns the killed nodes.
    pub fn stop_all(&mut self, timeout: Duration) -> Vec<NodeId> {
        for node in self.running() {
            // The node may already have exited.
            let _ = self.request_stop(node);
        }
        let deadline = now() + timeout;
        while !self.children.is_empty() && now() < deadline {
            self.reap();
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        let killed = self.running();
        for node in &killed {
            let _ = self.kill(*node);
        }
        killed
    }
}

impl Drop for NodeProcesses {
    fn drop(&mut self) {
        for node in self.running() {
            let _ = self.kill(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(windows, ignore = "needs cat")]
    fn commands_reach_only_the_named_node_and_stop_closes_its_input() {
        let mut processes = NodeProcesses::default();
        let nodes = [NodeId(1), NodeId(2)];
        let outputs = nodes.map(|node| {
            let child = processes.start(node, Command::new("cat").stdout(Stdio::piped())).unwrap();
            child.stdout.take().unwrap()
        });
        let inputs = processes.inputs();
        inputs.end_failure(NodeId(2)).unwrap();
        for node in nodes {
            inputs.stop(node).unwrap();
            assert_eq!(inputs.end_failure(node).unwrap_err().kind(), ErrorKind::NotFound);
        }
        assert_eq!(outputs.map(|output| io::read_to_string(output).unwrap()), ["stop\n", "recover\nstop\n"]);
    }
}
