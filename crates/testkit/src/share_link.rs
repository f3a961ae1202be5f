//! Opens share links over HTTP, as the share page does.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::id::{ImageId, RequestId};
use image_cloud_base::identity::{LinkSecret, SecondKey};
use image_cloud_base::protocol::problem::Problem;
use image_cloud_base::protocol::share_links::{LinkLook, LinkView, LinkViewRequest};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{DEADLINE, Story, wait_for};

/// An HTTP client for one share link, standing in for the share page.
pub struct Opened {
    http: reqwest::Client,
    secret: LinkSecret,
    /// Each node's share link base URL.
    nodes: Vec<String>,
}

impl Opened {
    pub fn new(story: &Story, url: &str) -> Opened {
        let secret = LinkSecret::parse(url.trim().split_once('#').unwrap().1).unwrap();
        let port = |node| story.cluster.http_address(node).port() + 2000;
        let nodes =
            story.cluster.running().into_iter().map(|node| format!("http://127.0.0.1:{}", port(node))).collect();
        Opened { http: reqwest::Client::builder().timeout(DEADLINE).build().unwrap(), secret, nodes }
    }

    async fn ask<T: DeserializeOwned>(&self, request: reqwest::RequestBuilder) -> Option<Result<T, Problem>> {
        let token = BASE64_STANDARD.encode(self.secret.token());
        let answer = request.header("authorization", format!("Image-Cloud-Link {token}")).send().await.ok()?;
        let (status, body) = (answer.status(), answer.bytes().await.ok()?);
        Some(match status.is_success() {
            true => Ok(serde_json::from_slice(&body).unwrap()),
            false => Err(Problem::read(&body, status.as_u16()).unwrap()),
        })
    }

    pub async fn look(&self) -> Result<LinkLook, Problem> {
        self.ask(self.http.get(format!("{}/look", self.nodes[0]))).await.unwrap()
    }

    pub async fn file(&self, hash: &str) -> Vec<u8> {
        let token = BASE64_STANDARD.encode(self.secret.token());
        let request = self.http.get(format!("{}/kept/{hash}", self.nodes[1 % self.nodes.len()]));
        let answer = request.header("authorization", format!("Image-Cloud-Link {token}")).send().await.unwrap();
        answer.bytes().await.unwrap().to_vec()
    }

    pub async fn list(&self) -> Value {
        let list = self.file(&self.look().await.unwrap().list.to_string()).await;
        serde_json::from_slice(&self.secret.list_key().open_one_of_several(&list).unwrap()).unwrap()
    }

    /// Returns the base64-encoded header of the link's only image.
    pub async fn header(&self) -> String {
        let list = self.list().await;
        let picture = &list["pictures"][0];
        let key = BASE64_STANDARD.decode(picture["key"].as_str().unwrap()).unwrap();
        let locked = self.file(picture["file"].as_str().unwrap()).await;
        let locked = SecondKey(key.try_into().unwrap()).open(locked).unwrap();
        let length = u32::from_be_bytes(locked[89..93].try_into().unwrap());
        BASE64_STANDARD.encode(&locked[..length as usize])
    }

    /// Requests a view, retrying across nodes until one gives a final response.
    pub async fn view(&self, header: &str, id: u128) -> Result<LinkView, Problem> {
        let asked = LinkViewRequest { header: header.to_owned(), id: RequestId(id.to_be_bytes()) };
        let turn = std::cell::Cell::new(id as usize);
        wait_for("a node decides about the view", async || {
            turn.set(turn.get() + 1);
            let node = &self.nodes[turn.get() % self.nodes.len()];
            let request = self.http.post(format!("{node}/view")).body(serde_json::to_vec(&asked).unwrap());
            self.ask(request).await.filter(|answer| !answer.as_ref().is_err_and(|no| no.code.is_worth_a_retry()))
        })
        .await
    }
}

pub fn left(look: &LinkLook) -> Vec<u64> {
    let left: &BTreeMap<ImageId, u64> = &look.left;
    left.values().copied().collect()
}
