//! Calls about node load: add artificial load to a node, and fetch the candidates' loads in past elections.

use std::time::Duration;

use futures::future::join_all;
use image_cloud_protocol::election::ElectionDetails;
use image_cloud_protocol::id::{NodeId, NodeLoad};
use image_cloud_protocol::job::route;
use image_cloud_protocol::load::AddLoadRequest;

use super::cluster_client::Cluster;
use super::error::ClientError;
use super::node_calls::SimulatedFailureTarget;

impl Cluster {
    /// Adds `load` to a node for `duration`, replacing any load that was added before. Returns the node's ID.
    ///
    /// # Errors
    /// Fails if the target cannot be resolved, does not respond or rejects the values.
    pub async fn add_load(
        &self,
        target: SimulatedFailureTarget,
        load: NodeLoad,
        duration: Duration,
    ) -> Result<NodeId, ClientError> {
        let node = self.resolve_target(target).await?;
        let request = AddLoadRequest { load, duration_ms: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX) };
        self.post_command(node, route::LOAD, &request).await?;
        Ok(node)
    }

    /// Clears the load that was added to a node, and returns the node's ID.
    ///
    /// # Errors
    /// See [`add_load`](Cluster::add_load).
    pub async fn clear_load(&self, target: SimulatedFailureTarget) -> Result<NodeId, ClientError> {
        self.add_load(target, NodeLoad::default(), Duration::ZERO).await
    }

    /// Returns the cluster's election history, oldest first, with a breakdown of the candidates' loads where available.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn election_details(&self) -> Result<Vec<ElectionDetails>, ClientError> {
        let nodes = self.shared.nodes();
        let queries = nodes.iter().map(|node| self.get_list_lenient(&node.url, route::ELECTIONS));
        let mut histories: Vec<Vec<ElectionDetails>> =
            join_all(queries).await.into_iter().filter_map(Result::ok).collect();

        // Use the history that ends with the highest term. Empty histories sort first.
        histories.sort_by_key(|history| history.last().map(|record| record.result.coordinator.term));
        let mut latest_history = histories.pop().ok_or_else(|| self.unavailable_error())?;

        // Only the winner of an election has the breakdown of the loads, so copy it from the other nodes' histories.
        let other_records = histories.into_iter().flatten();
        for winner_record in other_records.filter(|record| !record.load_parts.is_empty()) {
            let same_election = latest_history.iter_mut().find(|record| record.result == winner_record.result);
            if let Some(record) = same_election {
                record.load_parts = winner_record.load_parts;
            }
        }
        Ok(latest_history)
    }
}
