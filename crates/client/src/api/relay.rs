//! Relays: connections through a node between users whose machines cannot reach each other directly.
//!
//! An image's owner opens a relay without an item number, and waits on that node. A recipient then opens a relay on
//! the same node with the number of the owner's offer (an inbox item), and the node joins the two connections.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::inbox::route;
use image_cloud_protocol::job::route::{NODE, REQUEST_ID};
use image_cloud_protocol::user::BodyHash;
use reqwest::Upgraded;
use reqwest::header::{CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE};

use super::client_core::{Health, NodeUrl, Recovery, RetryRules};
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http;
use super::request_signer::{UserRequestSigner, new_request_id};

/// Timeout for opening a relay. The node waits a few seconds for the other party.
const RELAY_OPEN_TIMEOUT: Duration = Duration::from_secs(8);

impl Cluster {
    /// Picks a node on which the signer can wait for relayed connections: the first configured node that responds,
    /// starting from a random one.
    pub async fn pick_relay_node(&self, signer: &UserRequestSigner) -> Option<NodeId> {
        let shared = &self.shared;
        // The node's ID is in its status, but reading that requires the admin token. The relay handshake also returns
        // the ID, so open a relay and discard the connection.
        let item_number = None;
        let open = move |url: NodeUrl| async move { self.open_relay_at(&url, signer, item_number).await };
        let rules = RetryRules::new(&shared.settings, |_| Recovery::NextNode);
        let (url, (node, _)) = shared.driver.request(rules, shared.random_url(), open).await.ok()?;
        shared.set_id(&url, node);
        Some(node)
    }

    /// Opens a relay through `node`. Given an inbox item number, connects to the owner who made that offer and is
    /// waiting on this node. Without one, the signer waits there for an incoming connection. No data arrives until the
    /// other party sends some.
    pub async fn open_relay(
        &self,
        signer: &UserRequestSigner,
        node: NodeId,
        item_number: Option<u64>,
    ) -> Result<Upgraded, ClientError> {
        let is_connecting_to_owner = item_number.is_some();
        let mut last_error = ClientError::UnknownNode { node, known: self.shared.address_list() };
        for candidate in &self.shared.nodes() {
            let should_try = match candidate.node {
                Some(id) => id == node,
                // When connecting to an owner, it is cheap to try nodes with unknown IDs: a node rejects the request
                // immediately if the owner is not waiting there.
                None => is_connecting_to_owner,
            };
            if should_try {
                match self.open_relay_at(&candidate.url, signer, item_number).await {
                    Ok((_, stream)) => return Ok(stream),
                    Err(source) => last_error = ClientError::Exchange { address: candidate.url.clone(), source },
                }
            }
        }
        Err(last_error)
    }

    /// Performs the WebSocket handshake with the node at `url`. Returns the node's ID and the connection.
    async fn open_relay_at(
        &self,
        url: &str,
        signer: &UserRequestSigner,
        item_number: Option<u64>,
    ) -> Result<(NodeId, Upgraded), NodeRequestError> {
        // The protocol calls an inbox item a "letter".
        let query = item_number.map_or_else(String::new, |item_number| format!("?letter={item_number}"));
        let path = format!("{}{query}", route::RELAY);
        let request_id = new_request_id();
        let request = self.shared.driver.pool.client().get(format!("{url}{path}"));
        let request = request
            .header(CONNECTION, "upgrade")
            .header(UPGRADE, "websocket")
            // Proxies require this header and the next (RFC 6455).
            .header(SEC_WEBSOCKET_VERSION, "13")
            .header(SEC_WEBSOCKET_KEY, BASE64_STANDARD.encode(request_id.0))
            .header("authorization", signer.authorization("GET", &path, BodyHash::from_body(&[]), request_id))
            .header(REQUEST_ID, request_id.to_string());
        let upgrade = async {
            let response = http::send(request).await?;
            let node = response.headers().get(NODE).and_then(|value| value.to_str().ok()?.parse().ok());
            let node = node.ok_or_else(|| NodeRequestError::BadAnswer("the node ID header is missing".to_owned()))?;
            let stream = response.upgrade().await.map_err(|error| NodeRequestError::from_transport(&error))?;
            Ok((node, stream))
        };
        self.shared.driver.run_while_healthy(url, Health::Lost, RELAY_OPEN_TIMEOUT, upgrade).await
    }
}
