//! Test users with their own keys. Requests are built manually so that tests can alter any byte.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::{
    self, AuthorizationHeader, HpkeBinding, SignedRequestFields, UserPrivateKeys, ViewKey,
};
use image_cloud_base::time;
use image_cloud_image::{self as image, DataKey, ImageSizeLimits};
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{ClusterId, ImageId, RequestId, UserId};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::sharing_api::{
    ClusterIdentityResponse, ImageRightsActionRequest, ImageRightsActionResponse, ImageRightsLookupRequest,
    RegisterUserRequest, RightsInfo, UserChangeResponse, route,
};
use image_cloud_protocol::user::{BodyHash, UnixMillis};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{TestCluster, wait_for};

/// Returns a request ID that is unique within this process.
pub fn unique_request_id() -> RequestId {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let prefix = u128::from(std::process::id()) << 64;
    RequestId((prefix + u128::from(number)).to_be_bytes())
}

#[derive(Clone)]
pub struct TestUser {
    pub name: String,
    pub secret: UserPrivateKeys,
    /// The user ID, which is stable across key rotation.
    pub user: UserId,
    pub cluster: ClusterId,
    pub http: reqwest::Client,
}

/// A signed request whose parts can be modified before it is sent.
pub struct EditableSignedRequest {
    pub method: &'static str,
    pub path: String,
    pub body: Vec<u8>,
    pub id: RequestId,
    pub authorization: AuthorizationHeader,
    pub headers: Vec<(&'static str, String)>,
}

impl TestUser {
    /// Registers a user whose keys are derived from `number`.
    pub async fn register(cluster: &TestCluster, name: &str, number: u8) -> TestUser {
        let identity = cluster_identity(cluster).await;
        let secret = UserPrivateKeys::from_bytes(&[number; 64]);
        let user = secret.public().user();
        // Disable redirects, because the HTTP client would follow them without the signature.
        let no_redirects = reqwest::redirect::Policy::none();
        let http = crate::http::builder().timeout(Duration::from_secs(5)).redirect(no_redirects).build().unwrap();
        let test_user = TestUser { name: name.to_owned(), secret, user, cluster: identity.cluster_id, http };
        let keys = test_user.secret.public();
        let body = RegisterUserRequest { name: name.to_owned(), keys, invitation: None };
        let _: UserChangeResponse = test_user.post_ok(cluster, "POST", route::USERS, &body, unique_request_id()).await;
        test_user
    }

    /// Builds a request signed with the current time.
    pub fn sign_request(
        &self,
        method: &'static str,
        path: &str,
        body: Vec<u8>,
        id: RequestId,
    ) -> EditableSignedRequest {
        self.sign_request_at(method, path, body, id, time::unix_millis())
    }

    /// Builds a request signed with the given timestamp, in Unix milliseconds.
    pub fn sign_request_at(
        &self,
        method: &'static str,
        path: &str,
        body: Vec<u8>,
        id: RequestId,
        timestamp: u64,
    ) -> EditableSignedRequest {
        let request = SignedRequestFields {
            cluster: self.cluster,
            user: self.user,
            key: self.secret.public().id(),
            method,
            path,
            body: BodyHash::from_body(&body),
            at: UnixMillis(timestamp),
            id,
        };
        let authorization = request.sign(&self.secret);
        EditableSignedRequest { method, path: path.to_owned(), body, id, authorization, headers: Vec::new() }
    }

    pub fn sign_json_request(&self, path: &str, body: &impl Serialize, id: RequestId) -> EditableSignedRequest {
        self.sign_request("POST", path, serde_json::to_vec(body).unwrap(), id)
    }

    /// Sends a request to one node and parses the JSON response. Does not follow redirects.
    pub async fn send<T: DeserializeOwned>(
        &self,
        base_url: &str,
        raw: &EditableSignedRequest,
    ) -> Result<T, ProblemDetails> {
        let bytes = self.send_for_bytes(base_url, raw).await?;
        Ok(serde_json::from_slice(&bytes).unwrap())
    }

    pub async fn send_for_bytes(&self, base_url: &str, raw: &EditableSignedRequest) -> Result<Vec<u8>, ProblemDetails> {
        let mut request = self
            .http
            .request(raw.method.parse().unwrap(), format!("{base_url}{}", raw.path))
            .header("authorization", raw.authorization.to_string())
            .header("idempotency-key", raw.id.to_string())
            .body(raw.body.clone());
        for (name, value) in &raw.headers {
            request = request.header(*name, value);
        }
        let unavailable = |error: &dyn std::fmt::Display| ProblemDetails::new(ProblemCode::Dropped, error.to_string());
        let response = request.send().await.map_err(|error| unavailable(&error))?;
        let is_success = response.status().is_success();
        let bytes = response.bytes().await.map_err(|error| unavailable(&error))?;
        if is_success { Ok(bytes.to_vec()) } else { Err(serde_json::from_slice(&bytes).unwrap()) }
    }

    /// Retries a request, re-signing it each time, until it succeeds or fails with a non-retryable error.
    pub async fn post_with_retries<T: DeserializeOwned>(
        &self,
        cluster: &TestCluster,
        path: &str,
        body: &impl Serialize,
        id: RequestId,
    ) -> Result<T, ProblemDetails> {
        self.post_with_retries_to(&cluster.urls(), path, body, id).await
    }

    /// Like [`TestUser::post_with_retries`], but only contacts the given nodes.
    pub async fn post_with_retries_to<T: DeserializeOwned>(
        &self,
        urls: &[String],
        path: &str,
        body: &impl Serialize,
        id: RequestId,
    ) -> Result<T, ProblemDetails> {
        let mut base_urls = urls.to_vec();
        wait_for("the request gets a final response", async || {
            base_urls.truncate(urls.len());
            let base_url = base_urls[0].clone();
            base_urls.rotate_left(1);
            match self.send(&base_url, &self.sign_json_request(path, body, id)).await {
                Err(ProblemDetails { leader: Some(leader), .. }) => {
                    base_urls.insert(0, leader);
                    None
                }
                Err(problem) if problem.code.is_retryable() => None,
                result => Some(result),
            }
        })
        .await
    }

    async fn post_ok<T: DeserializeOwned>(
        &self,
        cluster: &TestCluster,
        _method: &'static str,
        path: &str,
        body: &impl Serialize,
        id: RequestId,
    ) -> T {
        self.post_with_retries(cluster, path, body, id).await.unwrap()
    }

    /// Seals an image on one node. `query` sets the rights.
    pub async fn seal(&self, base_url: &str, original: &[u8], query: &str) -> Result<Vec<u8>, ProblemDetails> {
        let path = format!("/api/v1/images/seal?name=photo.png{query}");
        wait_for("the seal request gets a final response", async || {
            let raw = self.sign_request("POST", &path, original.to_vec(), unique_request_id());
            match self.send_for_bytes(base_url, &raw).await {
                Err(problem) if problem.code.is_retryable() => None,
                result => Some(result),
            }
        })
        .await
    }

    /// Submits an action on an image, such as a view.
    pub async fn send_action(
        &self,
        cluster: &TestCluster,
        header: &[u8],
        action: ImageRightsAction,
        id: RequestId,
    ) -> Result<ImageRightsActionResponse, ProblemDetails> {
        self.post_with_retries(cluster, route::RIGHTS, &rights_request(header, action), id).await
    }

    pub async fn query_rights(&self, cluster: &TestCluster, header: &[u8]) -> Result<RightsInfo, ProblemDetails> {
        let body = ImageRightsLookupRequest { header: BASE64_STANDARD.encode(header), after: 0 };
        self.post_with_retries(cluster, route::RIGHTS_INFO, &body, unique_request_id()).await
    }

    /// Extracts the image key from a response, if it was released to this user.
    pub fn extract_key(&self, response: &ImageRightsActionResponse, id: RequestId) -> Option<ViewKey> {
        let sealed = BASE64_STANDARD.decode(response.key.as_ref()?).unwrap();
        let purpose = HpkeBinding::Release { cluster: self.cluster, image: response.image, user: self.user, id };
        codec::decode(&identity::open(&sealed, &self.secret, &purpose)?).ok()
    }

    /// Spends a view and unseals the image.
    pub async fn view(&self, cluster: &TestCluster, sealed: &[u8]) -> Result<Vec<u8>, ProblemDetails> {
        let id = unique_request_id();
        let response = self.send_action(cluster, &read_header(sealed), ImageRightsAction::View, id).await?;
        let view_key = self.extract_key(&response, id).expect("the key is released to this user");
        Ok(image::unseal_with_data_key(sealed, &DataKey(view_key.data_key), &ImageSizeLimits::default()).unwrap())
    }
}

pub fn rights_request(header: &[u8], action: ImageRightsAction) -> ImageRightsActionRequest {
    ImageRightsActionRequest { header: BASE64_STANDARD.encode(header), action }
}

pub async fn cluster_identity(cluster: &TestCluster) -> ClusterIdentityResponse {
    wait_for("the cluster has an ID", async || {
        let url = format!("{}{}", cluster.url(cluster.running()[0]), route::IDENTITY);
        let response = crate::http::get(url).await.ok()?;
        serde_json::from_slice(&response.bytes().await.ok()?).ok()
    })
    .await
}

/// Returns the header of a sealed image.
pub fn read_header(sealed: &[u8]) -> Vec<u8> {
    image::read_header(sealed, &ImageSizeLimits::default()).unwrap().as_bytes().to_vec()
}

pub fn image_id(header: &[u8]) -> ImageId {
    ImageId(*blake3::hash(header).as_bytes())
}
