//! Requests that start on an Active node and are still open when its state changes.

use image_cloud_protocol::job::route;
use image_cloud_protocol::kv::route as kv;
use testkit::{WAIT_TIMEOUT, test_png, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::fixture::{State, TestNode};
use super::routes::describe_error;
use super::table::SERVED;

/// An admitted job that waits for its image.
pub struct OpenJob {
    connection: TcpStream,
    image: Vec<u8>,
}

impl OpenJob {
    pub async fn start(node: &TestNode) -> OpenJob {
        let queued_before = node.status().await.queued;
        let image = test_png(1);
        let head = format!(
            "POST {} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
            route::SEAL,
            image.len()
        );
        let mut connection = TcpStream::connect(node.cluster.http_address(node.id)).await.unwrap();
        connection.write_all(head.as_bytes()).await.unwrap();
        node.wait_until("has admitted the job", |status| status.queued > queued_before).await;
        OpenJob { connection, image }
    }

    /// Sends the image, and returns the response as a cell of the table.
    pub async fn finish(mut self, node: &TestNode) -> String {
        self.connection.write_all(&self.image).await.unwrap();
        let mut response = Vec::new();
        timeout(WAIT_TIMEOUT, self.connection.read_to_end(&mut response)).await.unwrap().unwrap();
        if response.starts_with(b"HTTP/1.1 200 ") {
            return node.cell_for(SERVED);
        }
        let response = String::from_utf8(response).unwrap();
        let (_head, body) = response.split_once("\r\n\r\n").unwrap();
        node.cell_for(&describe_error(body))
    }
}

/// A watch of the key `watched`.
pub struct OpenWatch(reqwest::Response);

impl OpenWatch {
    pub async fn start(node: &TestNode) -> OpenWatch {
        let response = node.get(&format!("{}?prefix=watched", kv::WATCH)).await;
        OpenWatch(response.error_for_status().unwrap())
    }

    pub async fn assert_outcome(mut self, node: &TestNode, expected: &str) {
        // A watch notices a failure only at the next change, which it must not deliver.
        if expected == SERVED || node.state == State::Failed {
            let url = node.url(&format!("{}/watched", kv::KV));
            wait_for("the key is written", async || node.http.put(&url).send().await.ok()?.error_for_status().ok())
                .await;
        }
        assert_eq!(self.read_until_change().await, expected, "{:?}: open watch", node.state);
    }

    async fn read_until_change(&mut self) -> &'static str {
        let mut text = String::new();
        while !text.contains("data: ") {
            match self.0.chunk().await {
                Ok(Some(chunk)) => text += &String::from_utf8_lossy(&chunk),
                Ok(None) => return "ends",
                Err(_) => return "times out or breaks",
            }
        }
        SERVED
    }
}
