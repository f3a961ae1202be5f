//! Calls that target individual nodes: status, events, and fault injection for nodes and network links.
//!
//! These calls cannot fail over. If a node has moved, the client uses its *advertised* URL: the address that the other
//! nodes list for it in their status.
//!
//! The client also records each node's last query error, to explain a call that no node served.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::pending;
use std::str::FromStr;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use image_cloud_base::time::now;
use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::event::NodeEvent;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::route;
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::state_sync::SimulateFailureRequest;
use image_cloud_protocol::status::{ElectedCoordinator, NodeStatus, PeerStatus};
use parking_lot::Mutex;
use reqwest::{Method, RequestBuilder};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client_core::{CallFailure, Health};
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError, REMOTE_NODES_ADVICE, SLOW_LOOKUP_ADVICE};
use super::http;
use super::resolver::pending_lookup_error;
use super::settings::{ClientSettings, NodeAddress};

/// A status query gives up on a silent node after this time if the node's peers have lost contact with it too.
const HUNG_NODE_TIMEOUT: Duration = Duration::from_millis(700);

/// A node has lost contact with a peer after this long without a heartbeat, in milliseconds.
const LOST_CONTACT_MS: u64 = 300;

/// The result of a status query to one address.
#[derive(Clone, Debug)]
pub struct NodeStatusResult {
    /// The node's URL.
    pub address: String,
    /// The node's ID, if configured or discovered.
    pub node: Option<NodeId>,
    /// The node's status, or a one-line error message.
    pub result: Result<NodeStatus, String>,
}

/// The target of a simulated failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SimulatedFailureTarget {
    Node(NodeId),
    /// The confirmed coordinator at the time the command is sent.
    Coordinator,
}

impl FromStr for SimulatedFailureTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "coordinator" | "leader" => Ok(SimulatedFailureTarget::Coordinator),
            _ => text
                .parse()
                .map(SimulatedFailureTarget::Node)
                .map_err(|error: String| format!("{error}, or \"coordinator\"")),
        }
    }
}

impl fmt::Display for SimulatedFailureTarget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SimulatedFailureTarget::Node(node) => write!(formatter, "node {node}"),
            SimulatedFailureTarget::Coordinator => formatter.write_str("the coordinator"),
        }
    }
}

/// Returns the coordinator with the highest term reported by any node. Returns `None` if that coordinator itself
/// reports that it has lost its quorum, which its remaining followers cannot detect.
pub fn confirmed_coordinator(statuses: &[&NodeStatus]) -> Option<ElectedCoordinator> {
    let coordinator = statuses.iter().filter_map(|status| status.coordinator).max()?;
    let has_lost_quorum =
        statuses.iter().any(|status| status.node == coordinator.node && status.without_quorum_ms.is_some());
    if has_lost_quorum { None } else { Some(coordinator) }
}

/// Returns the message for a failed command that has no request ID, such as [`Cluster::fail`]. It says if the command
/// may still take effect: a paused node reads the request when it resumes.
pub fn describe_command_error(error: &ClientError) -> String {
    let message = error.to_string();
    if !matches!(error, ClientError::Exchange { source, .. } if source.is_outcome_unknown()) {
        return message;
    }
    let (failure, hint) =
        message.split_once("; hint: ").unwrap_or((&message, "check `client status` once the node responds"));
    format!("{failure}, but the command may still take effect; hint: {hint}")
}

impl Cluster {
    /// Queries the status of the configured nodes concurrently, and then of any further peers they report. The reports
    /// are returned in that order.
    pub async fn status(&self) -> Vec<NodeStatusResult> {
        let mut reports = self.query_configured_nodes().await;
        let advertised = advertised_urls(&reports);
        self.learn_missing_ids(&mut reports, &advertised);

        // Query the addresses that only the peers know.
        let tried: BTreeSet<String> = reports.iter().map(|report| report.address.clone()).collect();
        let untried = advertised.into_iter().filter(|(_, address)| !tried.contains(address));
        let advertised_reports =
            join_all(untried.map(|(node, address)| self.query_advertised_node(node, address))).await;

        // If a node is unresponsive at its configured address, keep only the report for its advertised address, even
        // if that query failed too.
        reports.retain(|report| !has_moved(report, &advertised_reports));
        for report in advertised_reports {
            if report.result.is_ok()
                && let Some(node) = report.node
            {
                self.shared.discovered_urls.lock().insert(node, report.address.clone());
            }
            reports.push(report);
        }
        reports
    }

    /// Fills in and remembers the node IDs of unresponsive addresses, as far as the peers know them.
    fn learn_missing_ids(&self, reports: &mut [NodeStatusResult], advertised: &BTreeMap<NodeId, String>) {
        for report in reports.iter_mut().filter(|report| report.node.is_none()) {
            if let Some((&node, _)) = advertised.iter().find(|(_, address)| **address == report.address) {
                report.node = Some(node);
                self.shared.set_id(&report.address, node);
            }
        }
    }

    async fn query_advertised_node(&self, node: NodeId, address: String) -> NodeStatusResult {
        let result = self.get::<NodeStatus>(&address, route::STATUS).await.map_err(|error| error.to_string());
        NodeStatusResult { address, node: Some(node), result }
    }

    async fn query_configured_nodes(&self) -> Vec<NodeStatusResult> {
        let peer_views: Mutex<Vec<PeerStatus>> = Mutex::default();
        join_all(self.shared.nodes().iter().map(|node| self.query_configured_node(node, &peer_views))).await
    }

    async fn query_configured_node(&self, node: &NodeAddress, peer_views: &Mutex<Vec<PeerStatus>>) -> NodeStatusResult {
        let address = node.url.clone();
        match self.query_status(node, peer_views).await {
            Ok(status) => NodeStatusResult { address, node: Some(status.node), result: Ok(status) },
            Err(error) => NodeStatusResult { address, node: node.node, result: Err(error.to_string()) },
        }
    }

    /// Queries one node's status. The concurrent queries share `peer_views`, to which each adds what its node reports
    /// about the others. A silent node is hung if the others have lost contact with it too. Otherwise, its link to this
    /// client may just be slow.
    async fn query_status(
        &self,
        node: &NodeAddress,
        peer_views: &Mutex<Vec<PeerStatus>>,
    ) -> Result<NodeStatus, NodeRequestError> {
        let start = now();
        // This future resolves only if both this client and the node's peers find the node silent.
        let confirmed_hang = async {
            tokio::time::sleep(HUNG_NODE_TIMEOUT).await;
            self.shared.driver.wait_until_unhealthy(&node.url, Health::Silent).await;
            let is_confirmed = have_lost_contact(&peer_views.lock(), node);
            if !is_confirmed {
                // Never finish, so that the query below decides the result.
                pending::<()>().await;
            }
        };
        let status = tokio::select! {
            biased;
            result = self.get::<NodeStatus>(&node.url, route::STATUS) => result?,
            () = confirmed_hang => {
                let error = NodeRequestError::Timeout(now().since(start));
                self.shared.query_errors.lock().insert(node.url.clone(), error.clone());
                return Err(error);
            }
        };
        self.shared.set_id(&node.url, status.node);
        peer_views.lock().extend_from_slice(&status.peers);
        Ok(status)
    }

    /// Returns as soon as any node responds, even with an error.
    ///
    /// # Errors
    /// Returns [`ClientError::NobodyAnswers`] if no node responds.
    pub async fn ping_any(&self) -> Result<(), ClientError> {
        let nodes = self.shared.nodes();
        let mut requests: FuturesUnordered<_> =
            nodes.iter().map(|node| self.get::<NodeStatus>(&node.url, route::STATUS)).collect();
        while let Some(result) = requests.next().await {
            if matches!(result, Ok(_) | Err(NodeRequestError::Refused(_))) {
                return Ok(());
            }
        }
        Err(self.unavailable_error())
    }

    /// Like [`ping_any`](Self::ping_any), but keeps trying silent nodes until the request deadline, as a job would.
    ///
    /// # Errors
    /// Fails after the request deadline, or as soon as no node can be connected to.
    pub async fn wait_for_any_node(&self) -> Result<(), ClientError> {
        let deadline = now() + self.shared.settings.request_deadline;
        let mut ping_started_at = now();
        let mut result = self.ping_any().await;
        while result.is_err() && now() < deadline {
            // Another ping is only worthwhile if the last one waited for a node that may still respond.
            let has_waited = now().since(ping_started_at) >= HUNG_NODE_TIMEOUT;
            let is_worth_retrying = has_waited && self.has_silent_node();
            if !is_worth_retrying {
                break;
            }
            ping_started_at = now();
            let time_left = deadline.since(ping_started_at);
            // If the deadline interrupts this ping, return the previous ping's error.
            if let Ok(new_result) = tokio::time::timeout(time_left, self.ping_any()).await {
                result = new_result;
            }
        }
        result
    }

    /// Whether any node's last query timed out or lost its connection.
    fn has_silent_node(&self) -> bool {
        self.last_errors().any(|(_, error)| matches!(error, NodeRequestError::Timeout(_) | NodeRequestError::Broken(_)))
    }

    /// Checks whether a node is ready to accept image jobs.
    ///
    /// # Errors
    /// Fails if the node is unknown, unresponsive or not ready.
    pub async fn ready(&self, node: NodeId) -> Result<(), ClientError> {
        self.check_health(node, route::READYZ).await
    }

    /// Checks whether a node is also ready to serve reads, writes and views. Early releases report readiness only for
    /// image jobs.
    ///
    /// # Errors
    /// See [`ready`](Cluster::ready).
    pub async fn ready_for_store(&self, node: NodeId) -> Result<(), ClientError> {
        self.check_health(node, route::READYZ_FOR_STORE).await
    }

    async fn check_health(&self, node: NodeId, path: &str) -> Result<(), ClientError> {
        let address = self.node_url(node).await?;
        let request = self.unsigned_request(Method::GET, &format!("{address}{path}"));
        let result = self.query(&address, http::send(request)).await;
        result.map(|_| ()).map_err(|source| ClientError::Exchange { address, source })
    }

    /// Resolves a target to a node ID.
    ///
    /// # Errors
    /// Fails if the target is the coordinator and there is none.
    pub async fn resolve_target(&self, target: SimulatedFailureTarget) -> Result<NodeId, ClientError> {
        match target {
            SimulatedFailureTarget::Node(node) => Ok(node),
            SimulatedFailureTarget::Coordinator => Ok(self.coordinator().await?.node),
        }
    }

    /// Returns a client with the same settings that contacts only `node`.
    ///
    /// # Errors
    /// Fails if the node is unknown or no node responds.
    pub async fn for_node(&self, node: NodeId) -> Result<Cluster, ClientError> {
        // `call_node` finds the node's new address if it has moved. If the node does not respond, use the last known
        // address.
        let probe = |url: String| async move { self.get::<NodeStatus>(&url, route::STATUS).await.map(|_| url) };
        let url = match self.call_node(node, probe).await {
            Ok(url) => url,
            Err(_) => self.node_url(node).await?,
        };
        let nodes = vec![NodeAddress { node: Some(node), url }];
        Cluster::new(ClientSettings { nodes, ..self.shared.settings.as_ref().clone() })
    }

    /// Simulates a node failure for `duration` and returns the node's ID.
    ///
    /// # Errors
    /// Fails if the target cannot be resolved, does not respond or rejects the command.
    pub async fn fail(&self, target: SimulatedFailureTarget, duration: Duration) -> Result<NodeId, ClientError> {
        let node = self.resolve_target(target).await?;
        let command = SimulateFailureRequest { duration_ms: duration.as_millis() as u64 };
        self.post_command(node, route::FAIL, &command).await?;
        Ok(node)
    }

    /// Replaces a node's link faults. An empty list heals its links.
    ///
    /// # Errors
    /// Fails if the node is unknown, does not respond or rejects the command.
    pub async fn set_faults(&self, node: NodeId, faults: &[NetworkLinkFault]) -> Result<(), ClientError> {
        self.post_command(node, route::FAULTS, faults).await
    }

    /// Posts a command to one node.
    pub(super) async fn post_command<T: Serialize + ?Sized>(
        &self,
        node: NodeId,
        route: &str,
        command: &T,
    ) -> Result<(), ClientError> {
        let body = http::to_json(command)?;
        let post = |url: String| {
            let request = self.unsigned_request(Method::POST, &format!("{url}{route}"));
            let request = request.header("content-type", "application/json").body(body.clone());
            async move { self.query(&url, http::send(request)).await }
        };
        self.call_node(node, post).await?;
        Ok(())
    }

    /// Calls a node at its last known address. If it is unreachable, looks up its current address from its peers and
    /// retries there.
    pub(super) async fn call_node<T, F>(&self, node: NodeId, call: impl Fn(String) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, NodeRequestError>>,
    {
        let mut address = self.node_url(node).await?;
        let mut result = call(address.clone()).await;
        if result.as_ref().is_err_and(NodeRequestError::is_unreachable) {
            // A status query records the addresses that the peers report.
            self.status().await;
            let new_address = self.node_url(node).await?;
            if new_address != address {
                result = call(new_address.clone()).await;
                address = new_address;
            }
        }
        result.map_err(|source| ClientError::Exchange { address, source })
    }

    /// Returns up to 1,024 of a node's events starting at number `since`, oldest first. To get more, call again with
    /// the last number plus one.
    ///
    /// # Errors
    /// Fails if the node is unknown, does not respond or rejects the request.
    pub async fn events(&self, node: NodeId, since: u64) -> Result<Vec<NodeEvent>, ClientError> {
        self.call_node(node, |url| async move { self.events_at(&url, since).await }).await
    }

    /// Returns the confirmed coordinator with the highest term known to any node.
    ///
    /// # Errors
    /// Fails if no node responds or there is no coordinator.
    pub async fn coordinator(&self) -> Result<ElectedCoordinator, ClientError> {
        let reports = self.status().await;
        if reports.iter().all(|report| report.result.is_err()) {
            return Err(self.unavailable_error());
        }
        let statuses: Vec<&NodeStatus> = reports.iter().filter_map(|report| report.result.as_ref().ok()).collect();
        confirmed_coordinator(&statuses).ok_or(ClientError::NoCoordinator)
    }

    /// Returns the coordinator with the highest term reported by the configured nodes. Does not query other nodes or
    /// check that the coordinator still has a quorum.
    pub async fn reported_coordinator(&self) -> Option<ElectedCoordinator> {
        let reports = self.query_configured_nodes().await;
        reports.iter().filter_map(|report| report.result.as_ref().ok()?.coordinator).max()
    }

    /// Returns the cluster's election history, oldest first.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn elections(&self) -> Result<Vec<ElectionResult>, ClientError> {
        Ok(self.election_details().await?.into_iter().map(|details| details.result).collect())
    }

    /// Like [`events`](Self::events), for the node at `address`.
    ///
    /// # Errors
    /// Fails if the node does not respond or rejects the request.
    pub async fn events_at(&self, address: &str, since: u64) -> Result<Vec<NodeEvent>, NodeRequestError> {
        self.get_list_lenient(address, &format!("{}?since={since}", route::EVENTS)).await
    }

    /// Fetches a list, skipping items that this release cannot parse, since newer nodes may send new variants.
    pub(super) async fn get_list_lenient<T: DeserializeOwned>(
        &self,
        address: &str,
        path: &str,
    ) -> Result<Vec<T>, NodeRequestError> {
        let items: Vec<serde_json::Value> = self.get(address, path).await?;
        Ok(items.into_iter().filter_map(|item| serde_json::from_value(item).ok()).collect())
    }

    /// Explains a query that no node served. Returns the first of these that exists:
    ///
    /// 1. A [non-retryable error](Self::non_retryable_error).
    /// 2. The response of an inactive node.
    /// 3. An error that lists all addresses.
    pub fn unavailable_error(&self) -> ClientError {
        if let Some(error) = self.non_retryable_error() {
            return error;
        }
        for (address, source) in self.last_errors() {
            if source.problem_code() == Some(ProblemCode::NotActive) {
                return ClientError::Exchange { address, source };
            }
        }
        let cause = self.last_errors().next().map(|(_, error)| error);
        self.no_response_error(cause.as_ref())
    }

    /// Returns the first non-retryable error among the nodes' last errors. Such a node is running but does not serve
    /// this client.
    pub fn non_retryable_error(&self) -> Option<ClientError> {
        let mut errors: Vec<_> = self.last_errors().collect();
        if errors.iter().any(|(_, error)| error.is_rejection_by_member()) {
            errors.retain(|(_, error)| !error.is_foreign_node());
        }
        let (address, source) = errors.into_iter().find(|(_, error)| is_permanent_rejection(error))?;
        Some(ClientError::Exchange { address, source })
    }

    /// Returns the URL and error of each node whose last query failed.
    fn last_errors(&self) -> impl Iterator<Item = (String, NodeRequestError)> {
        self.shared.nodes().into_iter().filter_map(|node| {
            let error = self.shared.query_errors.lock().get(&node.url)?.clone();
            Some((node.url, error))
        })
    }

    /// Converts the failure of a retried call.
    pub(super) fn call_error(&self, failure: CallFailure) -> ClientError {
        match failure.url {
            Some(url) => ClientError::Exchange { address: url.to_string(), source: failure.error },
            None => self.no_response_error(Some(&failure.error)),
        }
    }

    /// Builds the error that lists all node addresses and one underlying cause.
    pub(super) fn no_response_error(&self, cause: Option<&NodeRequestError>) -> ClientError {
        if let Some(lookup_error) = self.shared.nodes().iter().find_map(|node| pending_lookup_error(&node.url)) {
            return ClientError::NobodyAnswers {
                addresses: self.shared.address_list(),
                why: lookup_error.to_string(),
                advice: SLOW_LOOKUP_ADVICE,
            };
        }
        let advice = if self.shared.settings.nodes.iter().all(NodeAddress::is_local) {
            "run `cloud-node up` to start the nodes in this directory, change to your cluster's directory, or specify \
             other nodes with --nodes or CLOUD_NODES"
        } else {
            REMOTE_NODES_ADVICE
        };
        let why = cause.map_or_else(|| "no connection".to_owned(), ToString::to_string);
        ClientError::NobodyAnswers { addresses: self.shared.address_list(), why, advice }
    }

    /// Returns a node's URL, querying all nodes for their IDs if it is not known yet.
    pub(super) async fn node_url(&self, node: NodeId) -> Result<String, ClientError> {
        if let Some(url) = self.known_url(node) {
            return Ok(url);
        }
        // A status query records the IDs and URLs that it learns, so a second lookup may succeed.
        let reports = self.status().await;
        if let Some(url) = self.known_url(node) {
            return Ok(url);
        }
        if reports.iter().all(|report| report.result.is_err()) {
            return Err(self.unavailable_error());
        }
        let mut known_ids: Vec<NodeId> = self.shared.nodes().iter().filter_map(|address| address.node).collect();
        known_ids.sort();
        let known = known_ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        Err(ClientError::UnknownNode { node, known })
    }

    /// Returns the URL that peers have reported for a node, or else its configured URL.
    fn known_url(&self, node: NodeId) -> Option<String> {
        if let Some(url) = self.shared.discovered_urls.lock().get(&node) {
            return Some(url.clone());
        }
        let configured = self.shared.nodes().into_iter().find(|address| address.node == Some(node))?;
        Some(configured.url)
    }

    /// Builds a request that carries the client's credentials instead of a user's signature.
    pub(super) fn unsigned_request(&self, method: Method, url: &str) -> RequestBuilder {
        self.shared.settings.credentials.apply(url, self.shared.driver.pool.client().request(method, url))
    }

    /// Fetches JSON from the node at `url`. For a configured node, also records or clears its last error.
    pub(super) async fn get<T: DeserializeOwned>(&self, url: &str, route: &str) -> Result<T, NodeRequestError> {
        let request = self.unsigned_request(Method::GET, &format!("{url}{route}"));
        let result = self.query(url, http::send_for_json(request)).await;
        if let Err(error) = &result
            && self.shared.index_of(url).is_some()
        {
            self.shared.query_errors.lock().insert(url.to_owned(), error.clone());
        } else {
            self.shared.query_errors.lock().remove(url);
        }
        result
    }

    /// Runs a request that only the node at `url` can serve. It fails after the query timeout, or sooner if the node
    /// also stops responding to probes.
    pub(super) async fn query<T>(
        &self,
        url: &str,
        request: impl Future<Output = Result<T, NodeRequestError>>,
    ) -> Result<T, NodeRequestError> {
        self.shared.driver.run_while_healthy(url, Health::Lost, self.shared.settings.query_timeout, request).await
    }
}

/// Returns the URLs that the responding nodes report for the nodes that have not responded. Those may have moved,
/// or may not be configured.
fn advertised_urls(reports: &[NodeStatusResult]) -> BTreeMap<NodeId, String> {
    let responsive: BTreeSet<NodeId> =
        reports.iter().filter(|report| report.result.is_ok()).filter_map(|report| report.node).collect();
    let mut urls = BTreeMap::new();
    for report in reports {
        let Ok(status) = &report.result else { continue };
        // All nodes of a cluster use the same scheme.
        let scheme = report.address.split("://").next().unwrap_or("http");
        for peer in &status.peers {
            if !responsive.contains(&peer.node)
                && let Some(address) = &peer.address
            {
                urls.entry(peer.node).or_insert_with(|| format!("{scheme}://{address}"));
            }
        }
    }
    urls
}

/// Whether the query in `report` failed, and `advertised_reports` has the same node at another address.
fn has_moved(report: &NodeStatusResult, advertised_reports: &[NodeStatusResult]) -> bool {
    let Some(node) = report.node else { return false };
    report.result.is_err() && advertised_reports.iter().any(|other| other.node == Some(node))
}

/// Whether at least one other node reports on `node`, and none has had a recent heartbeat from it. `peer_views` holds
/// the peer lists of all nodes that have responded.
fn have_lost_contact(peer_views: &[PeerStatus], node: &NodeAddress) -> bool {
    let node_id = node.node;
    let host_and_port = node.url.split_once("://").map(|(_scheme, rest)| rest);
    let is_about_node = |peer: &&PeerStatus| Some(peer.node) == node_id || peer.address.as_deref() == host_and_port;
    let views = peer_views.iter().filter(is_about_node);
    // A node that has never been seen counts as silent forever.
    let shortest_silence_ms = views.map(|peer| peer.last_seen_ms.unwrap_or(u64::MAX)).min();
    shortest_silence_ms.is_some_and(|silence_ms| silence_ms >= LOST_CONTACT_MS)
}

/// Whether the error shows that a node is running, but that retrying will not make it serve this client.
fn is_permanent_rejection(error: &NodeRequestError) -> bool {
    match error {
        NodeRequestError::Refused(problem) => !problem.code.is_retryable(),
        NodeRequestError::Certificate(_) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_target_is_a_node_or_the_coordinator() {
        let names =
            ["3", "coordinator", "leader"].map(|text| text.parse::<SimulatedFailureTarget>().unwrap().to_string());
        assert_eq!(names, ["node 3", "the coordinator", "the coordinator"]);
    }
}
