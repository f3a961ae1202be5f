//! Relays: connections through a node between users whose machines cannot reach each other directly.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::inbox::route;
use image_cloud_base::protocol::job::route::{NODE, REQUEST_ID};
use image_cloud_base::protocol::user::BodyHash;
use reqwest::Upgraded;
use reqwest::header::{CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE};
use tokio::time::timeout;

use super::cluster::Cluster;
use super::error::{AttemptError, ClientError};
use super::http;
use super::signer::{Signer, fresh_id};

/// Timeout for opening a relay. The node waits a few seconds for the other party.
const LIMIT: Duration = Duration::from_secs(8);

impl Cluster {
    /// Picks a node on which the signer can wait for relayed connections: the first configured node that responds,
    /// starting from a random one.
    pub async fn any_node(&self, signer: &Signer) -> Option<NodeId> {
        let nodes = &self.shared.nodes;
        let first = rand::random_range(..nodes.len());
        for known in nodes.iter().cycle().skip(first).take(nodes.len()) {
            // Reading a node's status requires the admin token, but the relay handshake also returns the node ID.
            if let Ok((node, _)) = self.line(&known.url, signer, None).await {
                known.learn_id(node);
                return Some(node);
            }
        }
        None
    }

    /// Opens a relay through `node`. Given an inbox item number, connects to the owner who made that offer and is
    /// waiting on this node. Without one, the signer waits there for an incoming connection. No data arrives until the
    /// other party sends some.
    pub async fn joint(&self, signer: &Signer, node: NodeId, letter: Option<u64>) -> Result<Upgraded, ClientError> {
        let known = self.shared.nodes.iter().map(|known| known.url.as_str()).collect::<Vec<_>>().join(", ");
        let mut failed = ClientError::UnknownNode { node, known };
        for known in &self.shared.nodes {
            // A node rejects the request immediately if the owner is not waiting there, so it is cheap to try nodes
            // with unknown IDs.
            if known.id().map_or(letter.is_some(), |id| id == node) {
                match self.line(&known.url, signer, letter).await {
                    Ok((_, line)) => return Ok(line),
                    Err(source) => failed = ClientError::Exchange { address: known.url.clone(), source },
                }
            }
        }
        Err(failed)
    }

    async fn line(
        &self,
        address: &str,
        signer: &Signer,
        letter: Option<u64>,
    ) -> Result<(NodeId, Upgraded), AttemptError> {
        let query = letter.map_or_else(String::new, |letter| format!("?letter={letter}"));
        let (path, id) = (format!("{}{query}", route::JOINT), fresh_id());
        let request = self.shared.connections.get(format!("{address}{path}"));
        let request = request
            .header(CONNECTION, "upgrade")
            .header(UPGRADE, "websocket")
            // Proxies require this header and the next (RFC 6455).
            .header(SEC_WEBSOCKET_VERSION, "13")
            .header(SEC_WEBSOCKET_KEY, BASE64_STANDARD.encode(id.0))
            .header("authorization", signer.authorization("GET", &path, BodyHash::of(&[]), id))
            .header(REQUEST_ID, id.to_string());
        let line = async {
            let answer = http::send(request).await?;
            let node = answer.headers().get(NODE).and_then(|node| node.to_str().ok()?.parse().ok());
            let node = node.ok_or_else(|| AttemptError::BadAnswer("it does not say which node it is".to_owned()))?;
            let line = answer.upgrade().await.map_err(|error| AttemptError::from_transport(&error))?;
            Ok((node, line))
        };
        timeout(LIMIT, line).await.unwrap_or(Err(AttemptError::Timeout(LIMIT)))
    }
}
