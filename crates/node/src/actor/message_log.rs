//! Logs the election messages that a node sends and receives: one short line each under `RUST_LOG=debug`, and also the
//! whole structure under `RUST_LOG=trace`.

use image_cloud_base::time::now;
use image_cloud_protocol::election::ElectionMessage;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::message_summary::Endpoint::Node;
use image_cloud_protocol::message_summary::MessageSummary;

use super::NodeActor;
use super::narrator::describe_wait;
use super::traced::is_tracing;
use crate::console::{is_concise, log_message};

impl NodeActor {
    pub(super) fn log_election_message(&mut self, from: NodeId, to: NodeId, message: &ElectionMessage) {
        if log::max_level() < log::Level::Debug {
            return;
        }
        let summary = MessageSummary::from(message);

        // While too few nodes run, the election is retried forever. In a terminal, the retries would scroll away the
        // line that names the missing nodes.
        if is_concise() && describe_wait(now(), &self.core).is_some() {
            let is_new = self.narrator.record_message(from, to, summary.name);
            if !is_new {
                return;
            }
        }

        let node = self.node_id();
        log_message(node, Node(from), Node(to), summary);
        if is_tracing() {
            verbose!("node {node}: {message:?}");
        }
    }
}
