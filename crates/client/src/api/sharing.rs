//! User and rights API. Requests go to the leader and carry either a user's signature or the admin token.
//!
//! An image's rights say who may view it, and how often. They are stored in the ledger, the cluster's replicated state.

use image_cloud_protocol::id::{ImageId, NodeId, RequestId, UserId};
use image_cloud_protocol::job::route::REQUEST_ID;
use image_cloud_protocol::owner::route::FENCE_HEADER;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::sharing_api::{
    ClusterIdentityResponse, ImageRightsActionRequest, ImageRightsActionResponse, ImageRightsLookupRequest,
    InvitationRequest, InvitationResponse, OwnedImage, OwnedImageList, RegisterUserRequest, RightsInfo,
    RotateUserKeysRequest, SealedImageHeaderRequest, SealedImageHeaderResponse, UserChangeResponse, UserList, route,
};
use image_cloud_protocol::user::{BodyHash, User, UserPublicKeys};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, RequestBuilder};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client_core::Hedging;
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http::{self, to_json};
use super::leader::CallKind;
use super::request_signer::UserRequestSigner;
use super::write_guard::{CHECK_ADVICE, WriteGuard};

/// An action on an image needs no [`WriteGuard`]. The image's record stores the request ID, so even a late retry is
/// recognized.
const IMAGE_ACTION: CallKind<'_> = CallKind::Write { advice: CHECK_ADVICE };

/// An administrator's change to a user.
const USER_CHANGE: CallKind<'_> = CallKind::Write { advice: "check `client users`" };

impl Cluster {
    /// Returns the cluster's identity, which a client needs before it can sign requests.
    pub async fn identity(&self) -> Result<ClusterIdentityResponse, ClientError> {
        let build_request =
            |node_url: &str| self.unsigned_request(Method::GET, &format!("{node_url}{}", route::IDENTITY));
        self.call_leader(CallKind::Read, build_request, http::read_json).await
    }

    /// Returns all users, ordered by ID. Without a signer, the request uses the admin token.
    pub async fn users(&self, signer: Option<&UserRequestSigner>, id: RequestId) -> Result<Vec<User>, ClientError> {
        let mut users: Vec<User> = Vec::new();
        loop {
            let after = users.last().map_or(String::new(), |last| format!("?after={}", last.id));
            let page = self.users_page(signer, id, &after).await?;
            let is_last = !page.more || page.users.is_empty();
            users.extend(page.users);
            if is_last {
                return Ok(users);
            }
        }
    }

    /// Looks up a user by name or ID.
    pub async fn user(
        &self,
        signer: Option<&UserRequestSigner>,
        id: RequestId,
        name_or_id: &str,
    ) -> Result<Option<User>, ClientError> {
        let query = match name_or_id.parse::<UserId>() {
            Ok(user) => format!("?id={user}"),
            Err(_) => format!("?name={}", utf8_percent_encode(name_or_id, NON_ALPHANUMERIC)),
        };
        match self.users_page(signer, id, &query).await {
            Ok(page) => Ok(page.users.into_iter().next()),
            Err(error) if error.problem_code() == Some(ProblemCode::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn users_page(
        &self,
        signer: Option<&UserRequestSigner>,
        id: RequestId,
        query: &str,
    ) -> Result<UserList, ClientError> {
        let path = format!("{}{query}", route::USERS);
        match signer {
            Some(signer) => self.send_signed(signer, id, Method::GET, &path, Vec::new()).await,
            None => {
                let build_request = |node_url: &str| self.unsigned_request(Method::GET, &format!("{node_url}{path}"));
                self.call_leader(CallKind::Read, build_request, http::read_json).await
            }
        }
    }

    /// Registers the signer's new keys as a user.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`] if the name is taken.
    pub async fn register(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        registration: &RegisterUserRequest,
    ) -> Result<UserChangeResponse, ClientError> {
        self.post_signed(signer, id, route::USERS, registration).await
    }

    /// Replaces the signer's keys.
    pub async fn rotate_keys(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        new_keys: UserPublicKeys,
    ) -> Result<UserChangeResponse, ClientError> {
        self.post_signed(signer, id, route::KEYS, &RotateUserKeysRequest { to: new_keys }).await
    }

    /// Creates an invitation that is valid for `ttl_ms` milliseconds and optionally restricted to one name. Requires
    /// the admin token.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`] if the name is taken.
    pub async fn invite(
        &self,
        id: RequestId,
        ttl_ms: u64,
        name: Option<&str>,
    ) -> Result<InvitationResponse, ClientError> {
        let body = to_json(&InvitationRequest { for_ms: ttl_ms, name: name.map(str::to_owned) })?;
        let build_request = |node_url: &str| {
            let request = self.unsigned_request(Method::POST, &format!("{node_url}{}", route::INVITATIONS));
            request.header(REQUEST_ID, id.to_string()).header("content-type", "application/json").body(body.clone())
        };
        let kind = CallKind::Write { advice: "create another invitation" };
        self.call_leader_with(kind, Hedging::OnSilence, build_request, http::read_json).await
    }

    /// Removes a user from the cluster. Requires the admin token.
    pub async fn remove_user(&self, id: RequestId, user: UserId) -> Result<UserChangeResponse, ClientError> {
        let path = route::USER.replace("{user}", &user.to_string());
        let build_request = |node_url: &str| {
            self.unsigned_request(Method::DELETE, &format!("{node_url}{path}")).header(REQUEST_ID, id.to_string())
        };
        self.call_leader(USER_CHANGE, build_request, http::read_json).await
    }

    /// Allows a user who has lost their keys to register the same name again within a week. Requires the admin token.
    pub async fn reset_user_keys(&self, id: RequestId, user: UserId) -> Result<UserChangeResponse, ClientError> {
        let path = route::USER.replace("{user}", &user.to_string());
        let build_request = |node_url: &str| {
            self.unsigned_request(Method::POST, &format!("{node_url}{path}")).header(REQUEST_ID, id.to_string())
        };
        self.call_leader(USER_CHANGE, build_request, http::read_json).await
    }

    /// Performs an action on an image's rights, such as a view, a grant or a lease (views reserved for offline use).
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Denied`] if the signer lacks permission.
    pub async fn apply_rights_action(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &ImageRightsActionRequest,
    ) -> Result<ImageRightsActionResponse, ClientError> {
        self.apply_fenced_action(signer, id, request, None).await
    }

    /// Like [`apply_rights_action`](Self::apply_rights_action), with the owner's fence.
    #[doc(hidden)]
    pub async fn apply_fenced_action(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &ImageRightsActionRequest,
        fence: Option<u64>,
    ) -> Result<ImageRightsActionResponse, ClientError> {
        self.post_image_action(signer, id, route::RIGHTS, to_json(request)?, fence).await
    }

    /// Changes the permissions of one of the signer's images, identified by its ID instead of its header.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::NotFound`] if the cluster knows no such image of the signer, or the node is outdated.
    pub async fn apply_owner_action(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        image: ImageId,
        action: ImageRightsAction,
    ) -> Result<ImageRightsActionResponse, ClientError> {
        self.apply_fenced_owner_action(signer, id, image, action, None).await
    }

    /// Like [`apply_owner_action`](Self::apply_owner_action), with the owner's fence.
    #[doc(hidden)]
    pub async fn apply_fenced_owner_action(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        image: ImageId,
        action: ImageRightsAction,
        fence: Option<u64>,
    ) -> Result<ImageRightsActionResponse, ClientError> {
        let path = route::IMAGE_RIGHTS.replace("{image}", &image.to_string());
        self.post_image_action(signer, id, &path, to_json(&action)?, fence).await
    }

    /// Like [`apply_rights_action`](Self::apply_rights_action), but also returns the nodes that were tried.
    /// The last one responded, and the others redirected, failed or were slower.
    /// Nodes with an unknown ID appear as `None`.
    pub async fn apply_rights_action_traced(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &ImageRightsActionRequest,
    ) -> (Vec<Option<NodeId>>, Result<ImageRightsActionResponse, ClientError>) {
        let attempted_urls = Mutex::new(Vec::new());
        let body = match to_json(request) {
            Ok(body) => body,
            Err(error) => return (Vec::new(), Err(error)),
        };
        let on_attempt = |node_url: &str| attempted_urls.lock().push(node_url.to_owned());
        let call =
            SignedCall { signer, id, method: Method::POST, path: route::RIGHTS, body, kind: IMAGE_ACTION, fence: None };
        let result = self.run_signed_call(call, on_attempt).await;

        let mut attempted_urls = attempted_urls.into_inner();
        match &result {
            Ok((url, _)) => move_responder_last(&mut attempted_urls, url),
            Err(ClientError::Exchange { address, .. }) => move_responder_last(&mut attempted_urls, address),
            Err(_) => {}
        }
        let attempted_nodes = attempted_urls.iter().map(|url| self.node_id_at(url)).collect();
        (attempted_nodes, result.map(|(_, response)| response))
    }

    /// Returns the ID of the configured node at `url`, if it is known.
    fn node_id_at(&self, url: &str) -> Option<NodeId> {
        let address = self.shared.nodes().into_iter().find(|address| address.url == url)?;
        address.node
    }

    /// Reads an image's rights without spending a view.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Denied`] if the signer has no rights to the image.
    pub async fn query_rights(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &ImageRightsLookupRequest,
    ) -> Result<RightsInfo, ClientError> {
        self.post_signed_as(CallKind::Read, signer, id, route::RIGHTS_INFO, request).await
    }

    /// Returns the signer's images that have a record in the ledger.
    pub async fn images(&self, signer: &UserRequestSigner, id: RequestId) -> Result<Vec<OwnedImage>, ClientError> {
        let mut images: Vec<OwnedImage> = Vec::new();
        loop {
            let after = images.last().map_or(String::new(), |last| format!("?after={}", last.image));
            let path = format!("{}{after}", route::IMAGES);
            let page: OwnedImageList = self.send_signed(signer, id, Method::GET, &path, Vec::new()).await?;
            let is_last = !page.more || page.images.is_empty();
            images.extend(page.images);
            if is_last {
                return Ok(images);
            }
        }
    }

    /// Requests the header for an image that the client seals (encrypts) locally.
    pub async fn header(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &SealedImageHeaderRequest,
    ) -> Result<SealedImageHeaderResponse, ClientError> {
        self.post_signed_as(CallKind::Read, signer, id, route::HEADER, request).await
    }

    pub(super) async fn post_signed<T: DeserializeOwned + Send>(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        self.send_signed(signer, id, Method::POST, path, to_json(body)?).await
    }

    /// Like [`post_signed`](Self::post_signed), for a request that is not a guarded write.
    async fn post_signed_as<T: DeserializeOwned + Send>(
        &self,
        kind: CallKind<'_>,
        signer: &UserRequestSigner,
        id: RequestId,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        let call = SignedCall { signer, id, method: Method::POST, path, body: to_json(body)?, kind, fence: None };
        let (_, response) = self.run_signed_call(call, |_| {}).await?;
        Ok(response)
    }

    async fn post_image_action(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        path: &str,
        body: Vec<u8>,
        fence: Option<u64>,
    ) -> Result<ImageRightsActionResponse, ClientError> {
        let call = SignedCall { signer, id, method: Method::POST, path, body, kind: IMAGE_ACTION, fence };
        let (_, response) = self.run_signed_call(call, |_| {}).await?;
        Ok(response)
    }

    /// Sends a signed request. Retries reuse the request ID, but are signed again because signatures expire. For a
    /// write, a [`WriteGuard`] stops the retries before the cluster can forget the ID.
    pub(super) async fn send_signed<T: DeserializeOwned + Send>(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<T, ClientError> {
        self.send_fenced(signer, id, method, path, body, None).await
    }

    /// Like [`send_signed`](Self::send_signed), with the owner's fence.
    pub(super) async fn send_fenced<T: DeserializeOwned + Send>(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        method: Method,
        path: &str,
        body: Vec<u8>,
        fence: Option<u64>,
    ) -> Result<T, ClientError> {
        let guard = WriteGuard::default();
        let kind = if method == Method::GET { CallKind::Read } else { CallKind::GuardedWrite(&guard) };
        let call = SignedCall { signer, id, method, path, body, kind, fence };
        let (_, response) = self.run_signed_call(call, |_| {}).await?;
        Ok(response)
    }

    /// Sends `call` to the leader, and returns the responding URL and the response. Calls `on_attempt` with the address
    /// of each node that is tried.
    async fn run_signed_call<T: DeserializeOwned + Send>(
        &self,
        call: SignedCall<'_>,
        on_attempt: impl Fn(&str) + Sync,
    ) -> Result<(String, T), ClientError> {
        let SignedCall { signer, id, method, path, body, kind, fence } = call;
        let hash = BodyHash::from_body(&body);
        let build_request = |node_url: &str| -> RequestBuilder {
            on_attempt(node_url);
            let request = self.shared.driver.pool.client().request(method.clone(), format!("{node_url}{path}"));
            let mut request = request
                .header("authorization", signer.authorization(method.as_str(), path, hash, id))
                .header(REQUEST_ID, id.to_string());
            if let Some(fence) = fence {
                request = request.header(FENCE_HEADER, fence);
            }
            if body.is_empty() {
                request
            } else {
                request.header("content-type", "application/json").body(body.clone())
            }
        };
        self.call_leader(kind, build_request, read_url_and_json::<T>).await
    }
}

/// A call to the leader whose attempts are each signed separately.
struct SignedCall<'a> {
    signer: &'a UserRequestSigner,
    id: RequestId,
    method: Method,
    path: &'a str,
    /// The JSON body, which is empty if the request has none.
    body: Vec<u8>,
    kind: CallKind<'a>,
    fence: Option<u64>,
}

async fn read_url_and_json<T: DeserializeOwned>(response: reqwest::Response) -> Result<(String, T), NodeRequestError> {
    let url = response.url().to_string();
    Ok((url, http::read_json(response).await?))
}

/// Moves the responding node's last attempt to the end of the list. Attempts can overlap, so the attempt that got the
/// response may not be the one that started last.
fn move_responder_last(attempted_urls: &mut [String], responder: &str) {
    let origin = |url: &str| reqwest::Url::parse(url).ok().map(|url| url.origin());
    if let Some(index) = attempted_urls.iter().rposition(|url| origin(url) == origin(responder)) {
        // Rotating moves the first element of the slice to its end.
        attempted_urls[index..].rotate_left(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_ends_with_the_responder_even_if_it_was_hedged() {
        let mut urls = ["http://a:1", "http://b:1", "http://c:1"].map(String::from);
        move_responder_last(&mut urls, "http://b:1/v1/rights");
        assert_eq!(urls, ["http://a:1", "http://c:1", "http://b:1"]);
    }
}
