//! *Lines*: connections through a node, between users whose machines cannot reach each other.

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

/// How long a node may take to open a line: it waits a few seconds for the other side.
const LIMIT: Duration = Duration::from_secs(8);

impl Cluster {
    /// Returns a node at which the signer can wait for a caller: the first that answers, beginning at a random one of the settings.
    pub async fn any_node(&self, signer: &Signer) -> Option<NodeId> {
        let nodes = &self.shared.nodes;
        let first = rand::random_range(..nodes.len());
        for known in nodes.iter().cycle().skip(first).take(nodes.len()) {
            // Only a caller with the admin token can read the status of a node. But a node also names its id when it opens a line.
            if let Ok((node, _)) = self.line(&known.url, signer, None).await {
                known.learn_id(node);
                return Some(node);
            }
        }
        None
    }

    /// Opens a line at `node`. With a `letter`, the line leads to the owner who offers a picture in that letter, and who waits at this
    /// node. Without a letter, the signer is the one who waits there, for a caller. No bytes arrive until the other side sends some.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn joint(&self, signer: &Signer, node: NodeId, letter: Option<u64>) -> Result<Upgraded, ClientError> {
        let known = self.shared.nodes.iter().map(|known| known.url.as_str()).collect::<Vec<_>>().join(", ");
        let mut failed = ClientError::UnknownNode { node, known };
        for known in &self.shared.nodes {
            // A node at which the owner does not wait refuses the call at once. So a caller can also try nodes whose ids are unknown.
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
            // Proxies demand this header and the next (RFC 6455).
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
