//! Authorization tests: forged, tampered, stale and replayed requests are rejected with a specific reason.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::{self, HpkeBinding, ShareLinkSecret, UserPrivateKeys};
use image_cloud_base::time;
use image_cloud_image::{
    BufferPool, ClusterKey, DataKey, ImageAccessTerms, ImageError, ImageKeyWrap, ImageNonce, ImageSizeLimits,
    SealOptions, SealedImageHeader,
};
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::ledger::LedgerError;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::rights::{ImageRightsAction, MAX_VIEWS};
use image_cloud_protocol::sharing_api::{
    ImageRightsActionResponse, ImageRightsLookupRequest, RegisterUserRequest, RotateUserKeysRequest,
    SealedImageHeaderRequest, SealedImageHeaderResponse, UserChangeResponse, route,
};
use image_cloud_protocol::user::MAX_SIGNATURE_SKEW_MS;
use testkit::share_link::ShareLinkClient;
use testkit::users::{TestUser, cluster_identity, read_header, rights_request, unique_request_id};
use testkit::{TestCluster, test_png};

/// Length of a header's public part, and the byte range of the key ID within it.
const PUBLIC_HEADER_LEN: usize = 93;
const KEY_ID_RANGE: std::ops::Range<usize> = 41..49;

struct AuthorizationFixture {
    cluster: TestCluster,
    alice: TestUser,
    bob: TestUser,
    mallory: TestUser,
    sealed: Vec<u8>,
    header: Vec<u8>,
}

impl AuthorizationFixture {
    /// Starts a node on which Alice has sealed an image and granted Bob two views.
    async fn new() -> AuthorizationFixture {
        let cluster = TestCluster::single("").await;
        let alice = TestUser::register(&cluster, "alice", 1).await;
        let bob = TestUser::register(&cluster, "bob", 2).await;
        let mallory = TestUser::register(&cluster, "mallory", 3).await;
        let sealed = alice.seal(&cluster.url(1), &test_png(1), "&to=bob%3D2").await.unwrap();
        let header = read_header(&sealed);
        AuthorizationFixture { cluster, alice, bob, mallory, sealed, header }
    }

    fn url(&self) -> String {
        self.cluster.url(1)
    }

    async fn view(&self, user: &TestUser, header: &[u8]) -> Result<ImageRightsActionResponse, ProblemDetails> {
        let request = user.sign_json_request(
            route::RIGHTS,
            &rights_request(header, ImageRightsAction::View),
            unique_request_id(),
        );
        user.send(&self.url(), &request).await
    }

    /// Returns Bob's remaining views.
    async fn remaining_views(&self) -> u64 {
        self.bob.query_rights(&self.cluster, &self.header).await.unwrap().right.unwrap().left
    }

    /// Reads the ledger, because the index in a node's status can lag by several entries.
    async fn commit_index(&self) -> u64 {
        self.bob.query_rights(&self.cluster, &self.header).await.unwrap().commit
    }
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, ProblemDetails>, code: ProblemCode, expected_detail: &str) {
    let problem = result.unwrap_err();
    assert!(problem.code == code && problem.detail.contains(expected_detail), "{problem:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn impersonation_is_rejected() {
    let fixture = AuthorizationFixture::new().await;
    let AuthorizationFixture { bob, mallory, .. } = &fixture;
    let body = rights_request(&fixture.header, ImageRightsAction::View);

    let impersonator = TestUser { user: bob.user, ..mallory.clone() };
    let request = impersonator.sign_json_request(route::RIGHTS, &body, unique_request_id());
    assert_rejected(
        mallory.send::<ImageRightsActionResponse>(&fixture.url(), &request).await,
        ProblemCode::SignatureRefused,
        "replaced",
    );
    let mut request = impersonator.sign_json_request(route::RIGHTS, &body, unique_request_id());
    request.authorization.key = bob.secret.public().id();
    assert_rejected(
        mallory.send::<ImageRightsActionResponse>(&fixture.url(), &request).await,
        ProblemCode::SignatureRefused,
        "invalid signature",
    );

    let unregistered = TestUser { secret: UserPrivateKeys::from_bytes(&[9; 64]), ..mallory.clone() };
    let unregistered = TestUser { user: unregistered.secret.public().user(), ..unregistered };
    assert_rejected(
        fixture.view(&unregistered, &fixture.header).await,
        ProblemCode::SignatureRefused,
        "client register",
    );

    let unsigned = testkit::http::client().post(format!("{}{}", fixture.url(), route::RIGHTS));
    let unsigned = unsigned.body(serde_json::to_vec(&body).unwrap()).send().await.unwrap();
    assert_eq!(unsigned.status(), 401);

    assert_rejected(fixture.view(mallory, &fixture.header).await, ProblemCode::Denied, "do not have permission");
    assert_eq!(fixture.remaining_views().await, 2, "no view should have been spent");
}

#[tokio::test(flavor = "multi_thread")]
async fn signature_is_bound_to_request_and_timestamp() {
    let fixture = AuthorizationFixture::new().await;
    let AuthorizationFixture { bob, mallory, .. } = &fixture;
    let body = rights_request(&fixture.header, ImageRightsAction::View);

    // A replayed request returns the cached response without spending another view. An eavesdropper cannot decrypt the
    // key in it.
    let request = bob.sign_json_request(route::RIGHTS, &body, unique_request_id());
    let first: ImageRightsActionResponse = bob.send(&fixture.url(), &request).await.unwrap();
    let replayed: ImageRightsActionResponse = mallory.send(&fixture.url(), &request).await.unwrap();
    assert_eq!((replayed.commit, replayed.right), (first.commit, first.right));
    assert!(mallory.extract_key(&replayed, request.id).is_none());
    assert_eq!(fixture.remaining_views().await, 1);

    // A timestamp more than two minutes in the past or future is rejected, even though the request ID has a cached
    // response.
    for timestamp in
        [time::unix_millis() - MAX_SIGNATURE_SKEW_MS - 1_000, time::unix_millis() + MAX_SIGNATURE_SKEW_MS + 1_000]
    {
        let stale_request =
            bob.sign_request_at("POST", route::RIGHTS, serde_json::to_vec(&body).unwrap(), request.id, timestamp);
        assert_rejected(
            bob.send::<ImageRightsActionResponse>(&fixture.url(), &stale_request).await,
            ProblemCode::SignatureRefused,
            "clock",
        );
        let query = ImageRightsLookupRequest { header: body.header.clone(), after: 0 };
        let stale_request =
            bob.sign_request_at("POST", route::RIGHTS_INFO, serde_json::to_vec(&query).unwrap(), request.id, timestamp);
        assert_rejected(
            bob.send::<ImageRightsActionResponse>(&fixture.url(), &stale_request).await,
            ProblemCode::SignatureRefused,
            "clock",
        );
    }

    // Changing the timestamp, request ID, body, path or cluster invalidates the signature.
    let assert_tampering_rejected = async |tamper: &dyn Fn(&mut testkit::users::EditableSignedRequest)| {
        let mut request = bob.sign_json_request(route::RIGHTS, &body, unique_request_id());
        tamper(&mut request);
        assert_rejected(
            bob.send::<ImageRightsActionResponse>(&fixture.url(), &request).await,
            ProblemCode::SignatureRefused,
            "sign",
        );
    };
    assert_tampering_rejected(&|request| request.authorization.at.0 += 1).await;
    assert_tampering_rejected(&|request| request.id = unique_request_id()).await;
    assert_tampering_rejected(&|request| request.body.push(b' ')).await;
    assert_tampering_rejected(&|request| request.path = route::RIGHTS_INFO.to_owned()).await;
    assert_tampering_rejected(&|request| request.path.push_str("?x=y")).await;
    let other_cluster_user = TestUser { cluster: ClusterId([7; 32]), ..bob.clone() };
    assert_rejected(
        fixture.view(&other_cluster_user, &fixture.header).await,
        ProblemCode::SignatureRefused,
        "different request or cluster",
    );
    assert_eq!(fixture.remaining_views().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn old_key_is_rejected_after_rotation() {
    let fixture = AuthorizationFixture::new().await;
    let AuthorizationFixture { cluster, bob, .. } = &fixture;
    let id = unique_request_id();
    let body = rights_request(&fixture.header, ImageRightsAction::View);
    let first: ImageRightsActionResponse = bob.post_with_retries(cluster, route::RIGHTS, &body, id).await.unwrap();
    let secret = UserPrivateKeys::from_bytes(&[50; 64]);
    let rotated: Result<UserChangeResponse, ProblemDetails> = bob
        .post_with_retries(cluster, route::KEYS, &RotateUserKeysRequest { to: secret.public() }, unique_request_id())
        .await;
    assert_eq!(rotated.unwrap().user, bob.user);
    assert_rejected(fixture.view(bob, &fixture.header).await, ProblemCode::SignatureRefused, "replaced");

    let rotated_bob = TestUser { secret, ..bob.clone() };
    let replayed: ImageRightsActionResponse =
        rotated_bob.post_with_retries(cluster, route::RIGHTS, &body, id).await.unwrap();
    assert_eq!(
        (replayed.commit, replayed.right),
        (first.commit, first.right),
        "a re-signed retry should return the cached result"
    );
    assert!(rotated_bob.extract_key(&replayed, id).is_some(), "the response should be sealed to the new key");
    assert!(bob.extract_key(&replayed, id).is_none(), "the old key must not unseal the response");
}

/// Invariant 28. Each kind of request is sent several times, because the node may append one entry of its own.
#[tokio::test(flavor = "multi_thread")]
async fn rejected_requests_add_nothing_to_the_log() {
    let fixture = AuthorizationFixture::new().await;
    let started = time::now();
    let commit_before = fixture.commit_index().await;
    assert_tampered_headers_are_rejected(&fixture).await;
    assert_forged_headers_are_rejected(&fixture).await;
    for seed in 10..13 {
        assert_invalid_credentials_are_rejected(&fixture, seed).await;
    }
    assert_eq!(fixture.remaining_views().await, 2);
    let appended = fixture.commit_index().await - commit_before;
    let elapsed_ms = time::now().since(started).as_millis() as u64;
    let idle_entries = 1 + elapsed_ms / image_cloud_core::ledger::IDLE_TICK_INTERVAL_MS;
    assert!(appended <= idle_entries, "rejected requests must not be appended to the log");
}

/// The ledger would reject these requests with the same errors, so only the log shows whether the node checked them.
async fn assert_invalid_credentials_are_rejected(fixture: &AuthorizationFixture, seed: u8) {
    let AuthorizationFixture { cluster, bob, header, .. } = fixture;
    let wrong_keys = TestUser { secret: UserPrivateKeys::from_bytes(&[seed; 64]), ..bob.clone() };
    assert_rejected(fixture.view(&wrong_keys, header).await, ProblemCode::SignatureRefused, "replaced");

    let keys = wrong_keys.secret.public();
    let stranger = TestUser { user: keys.user(), ..wrong_keys };
    assert_rejected(fixture.view(&stranger, header).await, ProblemCode::SignatureRefused, "client register");

    let registration = RegisterUserRequest { name: "eve".into(), keys, invitation: Some(format!("guess{seed}")) };
    let request = stranger.sign_json_request(route::USERS, &registration, unique_request_id());
    let problem = stranger.send_for_bytes(&fixture.url(), &request).await.unwrap_err();
    assert_eq!(problem.detail, LedgerError::NotInvited.problem(request.id).detail);

    let view = serde_json::to_vec(&rights_request(header, ImageRightsAction::View)).unwrap();
    let an_hour_ago = time::unix_millis() - 3_600_000;
    let request = bob.sign_request_at("POST", route::RIGHTS, view, unique_request_id(), an_hour_ago);
    assert_rejected(bob.send_for_bytes(&fixture.url(), &request).await, ProblemCode::SignatureRefused, "clock");

    let link_port = cluster.http_address(1).port() + 2000;
    let url = format!("http://127.0.0.1:{link_port}/#{}", ShareLinkSecret([seed; 16]).encode());
    let unknown_link = ShareLinkClient::with_client(bob.http.clone(), &url);
    assert_rejected(unknown_link.view(&BASE64_STANDARD.encode(header), 1).await, ProblemCode::NotFound, "link");
}

async fn assert_tampered_headers_are_rejected(fixture: &AuthorizationFixture) {
    for byte in 0..fixture.header.len() {
        let mut corrupted = fixture.header.clone();
        corrupted[byte] ^= 1;
        let problem = fixture.view(&fixture.bob, &corrupted).await.unwrap_err();
        let codes = [ProblemCode::BadImage, ProblemCode::WrongCluster, ProblemCode::TooLarge, ProblemCode::Denied];
        assert!(codes.contains(&problem.code), "byte {byte}: {problem:?}");
    }
    for header in [&fixture.header[..fixture.header.len() - 1], &[&fixture.header[..], b"x"].concat(), b"", b"IMGCLOUD"]
    {
        assert!(fixture.view(&fixture.bob, header).await.is_err());
    }
    // Combine the public part of Alice's header with Mallory's wrap, and vice versa.
    let mallory_image = fixture.mallory.seal(&fixture.url(), &test_png(1), "").await.unwrap();
    let mallory_header = read_header(&mallory_image);
    for (public, wrap) in [(&fixture.header, &mallory_header), (&mallory_header, &fixture.header)] {
        let spliced = [&public[..PUBLIC_HEADER_LEN], &wrap[PUBLIC_HEADER_LEN..]].concat();
        assert_rejected(fixture.view(&fixture.mallory, &spliced).await, ProblemCode::BadImage, "header");
    }
}

/// Anyone can forge any number of headers without the cluster key, so they must not create ledger state.
async fn assert_forged_headers_are_rejected(fixture: &AuthorizationFixture) {
    let identity = cluster_identity(&fixture.cluster).await;
    for seed in 0..50 {
        let terms = ImageAccessTerms {
            owner: Some(fixture.mallory.user),
            rights: BTreeMap::new(),
            ..ImageAccessTerms::default()
        };
        let wrap = ImageKeyWrap { data_key: DataKey([1; 32]), terms, media_type: "image/png".into(), name: "x".into() };
        let (key, nonce) = (ClusterKey::new([seed; 32]), ImageNonce([seed; 32]));
        let forged =
            SealedImageHeader::create(&wrap, &key, identity.cluster_id, nonce, 100, &ImageSizeLimits::default())
                .unwrap();
        let mut forged = forged.as_bytes().to_vec();
        forged[KEY_ID_RANGE].copy_from_slice(&fixture.header[KEY_ID_RANGE]);
        assert_rejected(fixture.view(&fixture.mallory, &forged).await, ProblemCode::BadImage, "header");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_and_ownerless_images_cannot_be_viewed() {
    let (fixture, other) = (AuthorizationFixture::new().await, AuthorizationFixture::new().await);
    assert_rejected(fixture.view(&fixture.bob, &other.header).await, ProblemCode::WrongCluster, "belongs to cluster");
    let unowned = testkit::http::client().post(format!("{}/api/v1/images/seal", fixture.url())).body(test_png(1));
    let unowned = unowned.send().await.unwrap().bytes().await.unwrap();
    assert_rejected(fixture.view(&fixture.bob, &read_header(&unowned)).await, ProblemCode::Denied, "no owner");
}

/// Invariant 26, for every action.
#[tokio::test(flavor = "multi_thread")]
async fn key_is_released_only_in_exchange_for_views() {
    let fixture = AuthorizationFixture::new().await;
    let AuthorizationFixture { cluster, alice, bob, header, .. } = &fixture;
    let lease = unique_request_id();
    for (user, action) in [
        (alice, ImageRightsAction::AllowReturns { allowed: true }),
        (bob, ImageRightsAction::Lease { views: 2, for_ms: 3_600_000 }),
        (bob, ImageRightsAction::Return { lease, views: 2 }),
        (bob, ImageRightsAction::View),
        (bob, ImageRightsAction::Burn),
        (alice, ImageRightsAction::Grant { user: bob.user, views: 1 }),
        (alice, ImageRightsAction::SetQuota { user: bob.user, left: 2 }),
        (alice, ImageRightsAction::Expire { at: None }),
        (alice, ImageRightsAction::Revoke { user: bob.user }),
        (bob, ImageRightsAction::Burn),
    ] {
        let is_lease = matches!(action, ImageRightsAction::Lease { .. });
        let id = if is_lease { lease } else { unique_request_id() };
        let response = user.send_action(cluster, header, action, id).await.unwrap();
        assert_eq!(response.key.is_some(), is_lease || action == ImageRightsAction::View, "{action:?}");
    }
}

/// The key released to Bob unseals only the image it was released for.
#[tokio::test(flavor = "multi_thread")]
async fn wrap_cannot_be_reused_for_another_payload() {
    let fixture = AuthorizationFixture::new().await;
    let id = unique_request_id();
    let response =
        fixture.bob.send_action(&fixture.cluster, &fixture.header, ImageRightsAction::View, id).await.unwrap();
    let key = DataKey(fixture.bob.extract_key(&response, id).unwrap().data_key);
    let (limits, original) = (ImageSizeLimits::default(), test_png(1));
    assert_eq!(image_cloud_image::unseal_with_data_key(&fixture.sealed, &key, &limits).unwrap(), original);
    let header = SealedImageHeader::read(&fixture.header, &limits).unwrap();
    let other_payload = image_cloud_image::seal_with_header(
        &original,
        &header,
        &DataKey([5; 32]),
        &SealOptions::default(),
        &limits,
        &mut BufferPool::default(),
    )
    .unwrap();
    let result = image_cloud_image::unseal_with_data_key(&other_payload, &key, &limits);
    assert_eq!(result, Err(ImageError::Tampered { part: "payload" }));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_rights_and_user_names_are_rejected() {
    let fixture = AuthorizationFixture::new().await;
    let AuthorizationFixture { alice, .. } = &fixture;
    let seal = async |query: &str| {
        let request = alice.sign_request(
            "POST",
            &format!("/api/v1/images/seal?name=a.png{query}"),
            test_png(1),
            unique_request_id(),
        );
        alice.send_for_bytes(&fixture.url(), &request).await
    };
    assert_rejected(
        seal("&to=bob%3D18446744073709551615").await,
        ProblemCode::BadRequest,
        "expected 1 to 1000000 views",
    );
    assert_rejected(seal("&to=bob%3D0").await, ProblemCode::BadRequest, "expected 1 to 1000000 views");
    assert_rejected(seal("&to=eve%3D1").await, ProblemCode::NotFound, "client register eve");
    let recipients: Vec<String> = (0..65).map(|index| format!("user{index}%3D1")).collect();
    assert_rejected(seal(&format!("&to={}", recipients.join(","))).await, ProblemCode::BadRequest, "at most 64");
    for views in [u64::MAX, MAX_VIEWS] {
        let grant = ImageRightsAction::Grant { user: fixture.bob.user, views };
        let request =
            alice.sign_json_request(route::RIGHTS, &rights_request(&fixture.header, grant), unique_request_id());
        assert_rejected(
            alice.send::<ImageRightsActionResponse>(&fixture.url(), &request).await,
            ProblemCode::Conflict,
            "views",
        );
    }
    for name in ["a\u{7}b", "a b", "", "\u{202e}ecila"] {
        let secret = UserPrivateKeys::from_bytes(&[60; 64]);
        let user = TestUser { user: secret.public().user(), secret, ..alice.clone() };
        let body = RegisterUserRequest { name: name.to_owned(), keys: user.secret.public(), invitation: None };
        let request = user.sign_json_request(route::USERS, &body, unique_request_id());
        assert_rejected(
            user.send::<UserChangeResponse>(&fixture.url(), &request).await,
            ProblemCode::BadRequest,
            "name",
        );
    }
    let duplicate = RegisterUserRequest { name: "ALICE".into(), keys: fixture.bob.secret.public(), invitation: None };
    let request = fixture.bob.sign_json_request(route::USERS, &duplicate, unique_request_id());
    assert_eq!(
        fixture.bob.send::<UserChangeResponse>(&fixture.url(), &request).await.unwrap_err().code,
        ProblemCode::Conflict
    );
}

/// Invariant 9: when a client seals locally, the node generates the header's nonce. The client cannot supply one.
#[tokio::test(flavor = "multi_thread")]
async fn client_cannot_choose_nonce_when_sealing_locally() {
    let fixture = AuthorizationFixture::new().await;
    let AuthorizationFixture { alice, .. } = &fixture;
    let identity = cluster_identity(&fixture.cluster).await;
    let id = unique_request_id();
    let purpose = HpkeBinding::LocalSeal { cluster: alice.cluster, user: alice.user, id };
    let data_key = identity::seal(&[8; 32], &identity.public_key, &purpose).unwrap();
    let data_key = BASE64_STANDARD.encode(data_key);
    let (media_type, name) = ("image/png".to_owned(), "local.png".to_owned());
    let rights = BTreeMap::from([(fixture.bob.user, 1)]);
    let original = test_png(2);
    let payload_bytes = original.len() as u64;
    let body = SealedImageHeaderRequest {
        payload_bytes,
        media_type,
        name,
        rights,
        expires: None,
        leases_returnable: false,
        data_key,
    };

    let mut with_nonce = serde_json::to_value(&body).unwrap();
    with_nonce["image_nonce"] = "00".repeat(32).into();
    let request = alice.sign_json_request(route::HEADER, &with_nonce, id);
    assert_rejected(
        alice.send::<SealedImageHeaderResponse>(&fixture.url(), &request).await,
        ProblemCode::BadRequest,
        "image_nonce",
    );

    let request_header = async || {
        let response: SealedImageHeaderResponse =
            alice.send(&fixture.url(), &alice.sign_json_request(route::HEADER, &body, id)).await.unwrap();
        BASE64_STANDARD.decode(response.header).unwrap()
    };
    let (header, second_header) = (request_header().await, request_header().await);
    let limits = ImageSizeLimits::default();
    let nonce = |header: &[u8]| SealedImageHeader::read(header, &limits).unwrap().public.image_nonce;
    assert_ne!(nonce(&header), nonce(&second_header), "each wrap should have a fresh nonce");
    let header = SealedImageHeader::read(&header, &limits).unwrap();
    let key = DataKey([8; 32]);
    let sealed = image_cloud_image::seal_with_header(
        &original,
        &header,
        &key,
        &SealOptions::default(),
        &limits,
        &mut BufferPool::default(),
    )
    .unwrap();
    assert_eq!(fixture.bob.view(&fixture.cluster, &sealed).await.unwrap(), original);

    let other_id = unique_request_id();
    let request = alice.sign_json_request(route::HEADER, &body, other_id);
    assert_rejected(
        alice.send::<SealedImageHeaderResponse>(&fixture.url(), &request).await,
        ProblemCode::BadRequest,
        "cannot decrypt data_key",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cross_origin_request_spends_no_view() {
    let fixture = AuthorizationFixture::new().await;
    let body = rights_request(&fixture.header, ImageRightsAction::View);
    let mut request = fixture.bob.sign_json_request(route::RIGHTS, &body, unique_request_id());
    request.headers.push(("origin", "https://example.org".to_owned()));
    assert_rejected(
        fixture.bob.send::<ImageRightsActionResponse>(&fixture.url(), &request).await,
        ProblemCode::Forbidden,
        "cross-origin writes",
    );
    assert_eq!(fixture.remaining_views().await, 2);
}
