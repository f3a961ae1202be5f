//! Test users with their own keys. Requests are built manually so that tests can alter any byte.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::id::{ClusterId, ImageId, RequestId, UserId};
use image_cloud_base::identity::{self, Authorization, Released, SealedFor, SignedRequest, UserSecret};
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::protocol::rights::ImageAction;
use image_cloud_base::protocol::sharing::{
    ClusterIdentity, Look, LookRequest, Registration, RightsAnswer, RightsRequest, UserChanged, route,
};
use image_cloud_base::protocol::user::{BodyHash, Date};
use image_cloud_base::time;
use image_cloud_image::{self as image, DataKey, Limits};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{TestCluster, wait_for};

/// Returns a request ID that is unique within this process.
pub fn fresh_id() -> RequestId {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let start = u128::from(std::process::id()) << 64;
    RequestId((start + u128::from(number)).to_be_bytes())
}

#[derive(Clone)]
pub struct Person {
    pub name: String,
    pub secret: UserSecret,
    /// The user ID, which is stable across key rotation.
    pub user: UserId,
    pub cluster: ClusterId,
    pub http: reqwest::Client,
}

/// A signed request whose parts can be modified before it is sent.
pub struct Asked {
    pub method: &'static str,
    pub path: String,
    pub body: Vec<u8>,
    pub id: RequestId,
    pub authorization: Authorization,
    pub headers: Vec<(&'static str, String)>,
}

impl Person {
    /// Registers a user whose keys are derived from `number`.
    pub async fn register(cluster: &TestCluster, name: &str, number: u8) -> Person {
        let identity = cluster_identity(cluster).await;
        let secret = UserSecret::from_bytes(&[number; 64]);
        let user = secret.public().user();
        // Disable redirects, because the HTTP client would follow them without the signature.
        let none = reqwest::redirect::Policy::none();
        let http = reqwest::Client::builder().timeout(Duration::from_secs(5)).redirect(none).build().unwrap();
        let person = Person { name: name.to_owned(), secret, user, cluster: identity.cluster_id, http };
        let keys = person.secret.public();
        let body = Registration { name: name.to_owned(), keys, invitation: None };
        let _: UserChanged = person.done(cluster, "POST", route::USERS, &body, fresh_id()).await;
        person
    }

    /// Builds a request signed with the current time.
    pub fn ask(&self, method: &'static str, path: &str, body: Vec<u8>, id: RequestId) -> Asked {
        self.ask_at(method, path, body, id, time::unix_millis())
    }

    /// Builds a request signed with the given timestamp, in Unix milliseconds.
    pub fn ask_at(&self, method: &'static str, path: &str, body: Vec<u8>, id: RequestId, at: u64) -> Asked {
        let request = SignedRequest {
            cluster: self.cluster,
            user: self.user,
            key: self.secret.public().id(),
            method,
            path,
            body: BodyHash::of(&body),
            at: Date(at),
            id,
        };
        let authorization = request.sign(&self.secret);
        Asked { method, path: path.to_owned(), body, id, authorization, headers: Vec::new() }
    }

    pub fn ask_json(&self, path: &str, body: &impl Serialize, id: RequestId) -> Asked {
        self.ask("POST", path, serde_json::to_vec(body).unwrap(), id)
    }

    /// Sends a request to one node and parses the JSON response. Does not follow redirects.
    pub async fn send<T: DeserializeOwned>(&self, base: &str, asked: &Asked) -> Result<T, Problem> {
        let bytes = self.send_for_bytes(base, asked).await?;
        Ok(serde_json::from_slice(&bytes).unwrap())
    }

    pub async fn send_for_bytes(&self, base: &str, asked: &Asked) -> Result<Vec<u8>, Problem> {
        let mut request = self
            .http
            .request(asked.method.parse().unwrap(), format!("{base}{}", asked.path))
            .header("authorization", asked.authorization.to_string())
            .header("idempotency-key", asked.id.to_string())
            .body(asked.body.clone());
        for (name, value) in &asked.headers {
            request = request.header(*name, value);
        }
        let unavailable = |error: &dyn std::fmt::Display| Problem::new(ProblemCode::Dropped, error.to_string());
        let response = request.send().await.map_err(|error| unavailable(&error))?;
        let is_done = response.status().is_success();
        let bytes = response.bytes().await.map_err(|error| unavailable(&error))?;
        if is_done { Ok(bytes.to_vec()) } else { Err(serde_json::from_slice(&bytes).unwrap()) }
    }

    /// Retries a request, re-signing it each time, until it succeeds or fails with a non-retryable error.
    pub async fn until_decided<T: DeserializeOwned>(
        &self,
        cluster: &TestCluster,
        path: &str,
        body: &impl Serialize,
        id: RequestId,
    ) -> Result<T, Problem> {
        self.until_decided_at(&cluster.urls(), path, body, id).await
    }

    /// Like [`Person::until_decided`], but only contacts the given nodes.
    pub async fn until_decided_at<T: DeserializeOwned>(
        &self,
        urls: &[String],
        path: &str,
        body: &impl Serialize,
        id: RequestId,
    ) -> Result<T, Problem> {
        let mut bases = urls.to_vec();
        wait_for("it is decided", async || {
            bases.truncate(urls.len());
            let base = bases[0].clone();
            bases.rotate_left(1);
            match self.send(&base, &self.ask_json(path, body, id)).await {
                Err(Problem { leader: Some(leader), .. }) => {
                    bases.insert(0, leader);
                    None
                }
                Err(problem) if problem.code.is_worth_a_retry() => None,
                decided => Some(decided),
            }
        })
        .await
    }

    async fn done<T: DeserializeOwned>(
        &self,
        cluster: &TestCluster,
        _method: &'static str,
        path: &str,
        body: &impl Serialize,
        id: RequestId,
    ) -> T {
        self.until_decided(cluster, path, body, id).await.unwrap()
    }

    /// Seals an image on one node. `query` sets the rights.
    pub async fn seal(&self, base: &str, original: &[u8], query: &str) -> Result<Vec<u8>, Problem> {
        let path = format!("/api/v1/images/seal?name=photo.png{query}");
        wait_for("the node seals", async || {
            let asked = self.ask("POST", &path, original.to_vec(), fresh_id());
            match self.send_for_bytes(base, &asked).await {
                Err(problem) if problem.code.is_worth_a_retry() => None,
                decided => Some(decided),
            }
        })
        .await
    }

    /// Submits an action on an image, such as a view.
    pub async fn act(
        &self,
        cluster: &TestCluster,
        header: &[u8],
        action: ImageAction,
        id: RequestId,
    ) -> Result<RightsAnswer, Problem> {
        self.until_decided(cluster, route::RIGHTS, &rights_request(header, action), id).await
    }

    pub async fn look(&self, cluster: &TestCluster, header: &[u8]) -> Result<Look, Problem> {
        let body = LookRequest { header: BASE64_STANDARD.encode(header), after: 0 };
        self.until_decided(cluster, route::LOOK, &body, fresh_id()).await
    }

    /// Extracts the image key from a response, if it was released to this user.
    pub fn key_in(&self, answer: &RightsAnswer, id: RequestId) -> Option<Released> {
        let sealed = BASE64_STANDARD.decode(answer.key.as_ref()?).unwrap();
        let purpose = SealedFor::Release { cluster: self.cluster, image: answer.image, user: self.user, id };
        codec::decode(&identity::open(&sealed, &self.secret, &purpose)?).ok()
    }

    /// Spends a view and unseals the image.
    pub async fn view(&self, cluster: &TestCluster, sealed: &[u8]) -> Result<Vec<u8>, Problem> {
        let id = fresh_id();
        let answer = self.act(cluster, &header_of(sealed), ImageAction::View, id).await?;
        let released = self.key_in(&answer, id).expect("the key is for this user");
        Ok(image::unseal_with(sealed, &DataKey(released.data_key), &Limits::default()).unwrap())
    }
}

pub fn rights_request(header: &[u8], action: ImageAction) -> RightsRequest {
    RightsRequest { header: BASE64_STANDARD.encode(header), action }
}

pub async fn cluster_identity(cluster: &TestCluster) -> ClusterIdentity {
    wait_for("the cluster has a name", async || {
        let url = format!("{}{}", cluster.url(cluster.running()[0]), route::IDENTITY);
        let response = reqwest::get(url).await.ok()?;
        serde_json::from_slice(&response.bytes().await.ok()?).ok()
    })
    .await
}

/// Returns the header of a sealed image.
pub fn header_of(sealed: &[u8]) -> Vec<u8> {
    image::header_of(sealed, &Limits::default()).unwrap().as_bytes().to_vec()
}

pub fn image_id(header: &[u8]) -> ImageId {
    ImageId(*blake3::hash(header).as_bytes())
}
