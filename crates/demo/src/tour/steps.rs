//! The tour's steps, one method per step.
//!
//! To *seal* a photo is to encrypt it and hide it in a public cover image. A user's *balance*, which responses call
//! `right`, counts their granted, spent and remaining views. A *lease* reserves views for offline use.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use image_cloud_base::identity::ViewKey;
use image_cloud_base::output::print_result;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::{format_local, now, unix_millis};
use image_cloud_client::api::new_request_id;
use image_cloud_client::keystore::{KeyStore, ViewLeaseError, ViewLeaseStore};
use image_cloud_client::{ImageAuditReport, SealedImageFile, UserRequestSigner};
use image_cloud_image::{ImageError, ImageSizeLimits};
use image_cloud_protocol::id::{NodeId, UserId};
use image_cloud_protocol::kv::StateHashResponse;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::{ImageRightsAction, ViewBalance};
use image_cloud_protocol::sharing_api::ClusterIdentityResponse;
use image_cloud_protocol::units::format::{format_size, pluralize};
use image_cloud_protocol::user::UnixMillis;
use image_cloud_sharing as sharing;
use image_cloud_sharing::{RegistrationOptions, ShareOptions, SharingError, UserSession, ViewLeaseReceipt, audit};
use image_cloud_web::gallery::GalleryAppState;

use super::NODES;
use super::transcript::TourNarrator;
use crate::cluster::replica_check::wait_for_convergence;
use crate::cluster::scripted_cluster::ScriptedCluster;
use crate::console::terminal::error_reason;
use crate::format::format_count;
use crate::load::input_images::{self, InputImage};

const BOBS_VIEWS: u64 = 3;
const CAROLS_VIEWS: u64 = 1;
/// The views that Alice grants Bob after he has spent his first ones.
const EXTRA_VIEWS: u64 = 2;
const LEASED_VIEWS: u64 = 1;
/// Preferred gallery port. If it is in use, the following ports are tried.
const GALLERY_PORT: u16 = 7300;
const LEASE_TTL: Duration = Duration::from_secs(3600);
/// Offset of the header byte that the tour tampers with. It is in the cluster-encrypted section, within the first
/// user's view quota.
const TAMPERED_BYTE_OFFSET: usize = 140;
/// How much of a hash or a user ID is printed.
const SHOWN_HEX_DIGITS: usize = 16;

/// The tour's cluster and the context shared by its steps.
pub struct DemoTourContext<'a> {
    pub(super) nodes: ScriptedCluster,
    pub(super) keys: KeyStore,
    pub(super) narrator: &'a mut TourNarrator,
}

/// The users in the tour.
pub(super) struct TourUsers {
    pub alice: Arc<UserSession>,
    pub bob: Arc<UserSession>,
    pub carol: Arc<UserSession>,
    /// A registered user with no rights to Alice's photo.
    pub mallory: Arc<UserSession>,
}

/// Alice's photo, in original and sealed form.
pub(super) struct TourPhoto {
    pub original: InputImage,
    pub sealed: SealedImageFile,
}

impl TourUsers {
    fn name_of(&self, user: UserId) -> &str {
        for session in [&self.alice, &self.bob, &self.carol, &self.mallory] {
            if session.identity.user() == user {
                return session.identity.name();
            }
        }
        "an unknown user"
    }
}

impl DemoTourContext<'_> {
    /// Runs all steps and returns Alice's session, for serving her gallery afterward.
    pub async fn run(&mut self, seed: u64) -> Result<Arc<UserSession>> {
        self.start_cluster().await?;
        let users = self.register_users().await?;
        let photo = self.seal_photo(&users, seed).await?;
        self.transfer_file(&users, &photo).await?;
        self.spend_initial_views(&users, &photo).await?;
        self.exceed_quota(&users, &photo).await?;
        self.read_audit_log(&users, &photo).await?;
        self.grant_extra_views(&users, &photo).await?;
        let killed = self.kill_coordinator(&users, &photo).await?;
        self.revoke_carol(&users, &photo).await?;
        self.view_as_unauthorized_user(&users, &photo).await?;
        self.request_access(&users, &photo).await?;
        self.tamper_with_header(&users, &photo).await?;
        self.restart_killed_node(killed).await?;
        self.lease_view(&users, &photo).await?;
        self.verify_audit_chain(&users, &photo).await?;
        self.compare_replicas().await?;
        self.view_offline(&users, &photo)?;
        Ok(users.alice)
    }

    /// Restarts the nodes and serves Alice's gallery until the future is dropped.
    pub async fn serve_gallery(&mut self, alice: Arc<UserSession>) -> Result<()> {
        for node in 1..=NODES {
            self.nodes.local.restart(NodeId(node))?;
        }
        self.nodes.wait_until_ready().await?;
        let gallery =
            GalleryAppState::new(alice, &self.nodes.local.directory().join("alice"), &ImageSizeLimits::default());
        let page = gallery.open(GALLERY_PORT).context("cannot serve the gallery")?;
        print_result(&format!(
            "\nThe cluster is running again. Open Alice's gallery in a browser on this machine: {}\nPress Ctrl-C to \
             stop both.\n",
            page.address
        ));
        std::future::pending().await
    }

    async fn start_cluster(&mut self) -> Result<()> {
        self.narrator.start_step("Three nodes start and elect a coordinator");
        let leadership = self.nodes.wait_until_ready().await?;
        self.narrator.add_paragraph(format!(
            "{} are running as local processes, and node {} is the coordinator in term {}. Permissions are stored in \
             a replicated log: a change is committed only after a majority has written it to disk.",
            format_count(NODES.into(), "node"),
            leadership.node,
            leadership.term
        ));
        Ok(())
    }

    async fn register_users(&mut self) -> Result<TourUsers> {
        self.narrator.start_step("Alice, Bob and Carol register");
        let cluster_identity = self.nodes.cluster.identity().await?;
        let mut sessions = Vec::new();
        for name in ["alice", "bob", "carol", "mallory"] {
            let session = self.register(&cluster_identity, name).await?;
            let user_id = session.identity.user().to_string();
            // The narration introduces Mallory in a later step.
            if name != "mallory" {
                self.narrator
                    .add_paragraph(format!("User {name} is registered with ID {}…", &user_id[..SHOWN_HEX_DIGITS]));
            }
            sessions.push(Arc::new(session));
        }
        self.narrator.add_paragraph(
            "Each user generated a key pair. Private keys never leave the user's directory, and all later requests \
             are signed.",
        );
        let user_count = self.nodes.cluster.users(Some(sessions[0].signer()), new_request_id()).await?.len();
        ensure!(user_count == sessions.len(), "the cluster has {user_count} users, expected {}", sessions.len());
        let mut users = sessions.into_iter();
        let mut next = || users.next().context("expected four registered users");
        Ok(TourUsers { alice: next()?, bob: next()?, carol: next()?, mallory: next()? })
    }

    async fn register(&self, cluster_identity: &ClusterIdentityResponse, name: &str) -> Result<UserSession> {
        let no_passphrase = |_: &str| unreachable!("keys created without a passphrase never prompt for one");
        let options = RegistrationOptions { name, invitation: None, passphrase: None };
        let (identity, _) =
            sharing::register(&self.nodes.cluster, cluster_identity, &self.keys, options, &no_passphrase).await?;
        Ok(UserSession { cluster: self.nodes.cluster.clone(), about: cluster_identity.clone(), identity })
    }

    async fn seal_photo(&mut self, users: &TourUsers, seed: u64) -> Result<TourPhoto> {
        self.narrator.start_step("Alice encrypts a photo: three views for Bob, one for Carol");
        let generated =
            spawn_blocking(move || input_images::generate(seed)).await.context("cannot generate the photo")?;
        let mut original = generated?.swap_remove(0);
        original.name = "photo.jpg".to_owned();
        let file_size = format_size(original.bytes.len() as u64);
        self.narrator.add_image("photo.jpg", &original.bytes, &format!("Alice's photo, {file_size}"))?;

        let owner: Arc<UserRequestSigner> = Arc::new(users.alice.signer().clone());
        let recipients = vec![("bob".to_owned(), BOBS_VIEWS), ("carol".to_owned(), CAROLS_VIEWS)];
        let input = (original.name.as_str(), original.bytes.clone());
        let options = ShareOptions { to: recipients, ..ShareOptions::default() };
        let response = sharing::seal_on_node(&self.nodes.cluster, &owner, input, &options, new_request_id()).await?;
        let sealed = SealedImageFile::parse(response.image.clone(), ImageSizeLimits::default())?;
        let info = image_cloud_image::inspect(&response.image, &sealed.limits)?;
        ensure!(
            info.public.payload_bytes == original.bytes.len() as u64,
            "the encrypted image has a payload of {} bytes, expected {}",
            info.public.payload_bytes,
            original.bytes.len()
        );
        self.narrator.add_paragraph(format!(
            "Node {} encrypted the photo in {:.0} ms, producing a PNG of {} × {} pixels ({}). This file is safe to \
             share publicly.",
            response.node,
            response.job_time.as_secs_f64() * 1000.0,
            info.width,
            info.height,
            format_size(response.image.len() as u64)
        ));
        self.reject_recompressed_copy(&response.image)?;
        self.narrator.add_image("locked.png", &response.image, "The public cover: Access Denied")?;
        Ok(TourPhoto { original, sealed })
    }

    /// Recompression by a chat app destroys the hidden original but preserves the cover, which identifies the copy.
    fn reject_recompressed_copy(&mut self, sealed: &[u8]) -> Result<()> {
        let copy = recompress(sealed)?;
        let error = SealedImageFile::parse(copy, ImageSizeLimits::default())
            .err()
            .context("a recompressed copy was accepted as an encrypted image")?;
        ensure!(error == ImageError::ChangedCopy, "the cover of a recompressed copy was not recognized: {error}");
        self.narrator.add_paragraph(format!(
            "If a chat app recompresses the file in transit, the copy still shows the cover, but \
             opening it fails: “{}”.",
            error_reason(&error)
        ));
        Ok(())
    }

    /// Opens the photo, expecting success. Verifies that it matches Alice's original and that the recipient's balance
    /// then equals `expected`.
    pub(super) async fn expect_view(
        &self,
        recipient: &UserSession,
        photo: &TourPhoto,
        expected: ViewBalance,
    ) -> Result<Vec<u8>> {
        let view = recipient.open_image(&photo.sealed).await?;
        let balance = view.right.context("the response does not include the remaining views")?;
        ensure!(balance == expected, "permissions are {balance:?}, expected {expected:?}");
        let view_key = &view.released;
        check_original(photo, &view.original, view_key)?;
        let original = view.original.clone();
        view.close()?;
        Ok(original)
    }

    /// Tries to open the photo, expecting a denial, and returns the reason.
    async fn expect_denial(&self, recipient: &UserSession, photo: &TourPhoto) -> Result<String> {
        match recipient.open_image(&photo.sealed).await {
            Err(SharingError::Denied { why: reason, .. }) => Ok(error_reason(reason)),
            Err(error) => Err(error.into()),
            Ok(_) => anyhow::bail!("{} received the key but should have been denied", recipient.identity.name()),
        }
    }

    async fn spend_initial_views(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("Bob opens the photo three times");
        let mut balance = ViewBalance { granted: BOBS_VIEWS, left: BOBS_VIEWS, ..ViewBalance::default() };
        let mut plaintext = Vec::new();
        for _ in 0..BOBS_VIEWS {
            balance.left -= 1;
            balance.spent += 1;
            let start = now();
            plaintext = self.expect_view(&users.bob, photo, balance).await?;
            self.narrator.add_paragraph(format!(
                "View {}: {:.0} ms, {} of {} views left. The image is byte-identical to the original.",
                balance.spent,
                now().since(start).as_secs_f64() * 1000.0,
                balance.left,
                balance.granted
            ));
        }
        let header_len = photo.sealed.header.as_bytes().len();
        self.narrator.add_paragraph(format!(
            "For each view, Bob's machine sent the {header_len}-byte header and received the image key, encrypted for \
             Bob. The image itself was not transferred."
        ));
        self.narrator.add_image("bob-opens.jpg", &plaintext, "What Bob sees")
    }

    async fn exceed_quota(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("Bob's fourth view is denied");
        let reason = self.expect_denial(&users.bob, photo).await?;
        self.narrator.add_paragraph(format!("The cluster responds: “{reason}”."));
        self.narrator.add_image("bob-denied.png", &photo.sealed.bytes, "What Bob's client saves instead")
    }

    /// Fetches the photo's audit report as Alice.
    async fn fetch_audit_report(&self, users: &TourUsers, photo: &TourPhoto) -> Result<ImageAuditReport> {
        Ok(users.alice.audit_report(&photo.sealed).await?)
    }

    async fn read_audit_log(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("Alice reads the audit log");
        let report = self.fetch_audit_report(users, photo).await?;
        let views = report.audit.iter().filter(|entry| entry.action == ImageRightsAction::View);
        let bobs_views = views.filter(|entry| entry.by == users.bob.identity.user()).count() as u64;
        ensure!(
            bobs_views == BOBS_VIEWS && report.entries == BOBS_VIEWS,
            "the audit chain has {} entries, of which {bobs_views} are views by Bob",
            report.entries
        );
        for entry in &report.audit {
            let balance = entry.right.context("an audit entry for a view has no permissions")?;
            let left = balance.left;
            let timestamp = format_local(entry.at.0);
            let user_name = users.name_of(entry.by);
            self.narrator.add_paragraph(format!(
                "{}. {timestamp}: viewed by {user_name} via node {}, {left} left",
                entry.number, entry.node
            ));
        }
        Ok(())
    }

    async fn grant_extra_views(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("Alice grants two more views");
        let action = ImageRightsAction::Grant { user: users.bob.identity.user(), views: EXTRA_VIEWS };
        let balance = self.act_as_alice(users, photo, action).await?;
        let granted = BOBS_VIEWS + EXTRA_VIEWS;
        let expected = ViewBalance { granted, left: EXTRA_VIEWS, spent: BOBS_VIEWS, ..ViewBalance::default() };
        ensure!(balance == expected, "Bob's permissions are {balance:?}, expected {expected:?}");
        self.narrator.add_paragraph(format!(
            "Bob has {} of {} views left. The file is unchanged and did not have to be sent again.",
            balance.left, balance.granted
        ));
        Ok(())
    }

    /// Has Alice grant or revoke views, and returns the affected user's new balance.
    async fn act_as_alice(
        &self,
        users: &TourUsers,
        photo: &TourPhoto,
        action: ImageRightsAction,
    ) -> Result<ViewBalance> {
        let response = users.alice.act(&photo.sealed, action, new_request_id()).await?;
        response.right.context("the response does not include the updated permissions")
    }

    async fn kill_coordinator(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<NodeId> {
        self.narrator.start_step("The coordinator is killed, and Bob can still open the photo");
        let before = self.nodes.cluster.coordinator().await?;
        let start = now();
        self.nodes.local.kill(before.node)?;
        let granted = BOBS_VIEWS + EXTRA_VIEWS;
        // Bob has spent his initial views, and is about to spend one more.
        let spent = BOBS_VIEWS + 1;
        let balance = ViewBalance { granted, left: granted - spent, spent, ..ViewBalance::default() };
        let plaintext = self.expect_view(&users.bob, photo, balance).await?;
        let elapsed_ms = now().since(start).as_secs_f64() * 1000.0;
        let after = self.nodes.cluster.coordinator().await?;
        // This compares the terms: a newly elected coordinator has a higher term than the killed one.
        ensure!(after > before, "node {} is still the coordinator in term {}", after.node, after.term);
        self.narrator.add_paragraph(format!(
            "Node {}, the coordinator in term {}, was killed (kill -9). Bob opened the image {elapsed_ms:.0} ms later: \
             the remaining nodes had elected node {} in term {}. Views left: {} of {}.",
            before.node, before.term, after.node, after.term, balance.left, balance.granted
        ));
        self.narrator.add_image("bob-opens-again.jpg", &plaintext, "What Bob sees with one node down")?;
        Ok(before.node)
    }

    async fn revoke_carol(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("Alice revokes Carol's access");
        let balance =
            self.act_as_alice(users, photo, ImageRightsAction::Revoke { user: users.carol.identity.user() }).await?;
        let expected =
            ViewBalance { granted: CAROLS_VIEWS, revoked: CAROLS_VIEWS, is_revoked: true, ..ViewBalance::default() };
        ensure!(balance == expected, "Carol's permissions are {balance:?}, expected {expected:?}");
        let reason = self.expect_denial(&users.carol, photo).await?;
        self.narrator.add_paragraph(format!(
            "Alice revoked {} before Carol opened the photo. When Carol tries, the cluster responds: “{reason}”.",
            format_count(balance.revoked, "view")
        ));
        self.narrator.add_image("carol-denied.png", &photo.sealed.bytes, "What Carol's client saves")
    }

    async fn view_as_unauthorized_user(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("An unauthorized user is denied access");
        let reason = self.expect_denial(&users.mallory, photo).await?;
        self.narrator.add_paragraph(format!(
            "Mallory, a registered user who has the file, sends a validly signed request. The cluster responds: \
             {reason}."
        ));
        self.narrator.add_image("mallory-denied.png", &photo.sealed.bytes, "What Mallory's client saves")
    }

    async fn tamper_with_header(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("One byte of the header is tampered with");
        let tampered = flip_header_bit(&photo.sealed)?;
        let file = SealedImageFile::parse(tampered.clone(), ImageSizeLimits::default())?;
        let old_header = photo.sealed.header.as_bytes();
        let new_header = file.header.as_bytes();
        let longer_len = old_header.len().max(new_header.len());
        let differing: Vec<usize> =
            (0..longer_len).filter(|offset| old_header.get(*offset) != new_header.get(*offset)).collect();
        ensure!(differing == [TAMPERED_BYTE_OFFSET], "unexpected header differences at offsets {differing:?}");
        let result = users.bob.act(&file, ImageRightsAction::View, new_request_id()).await;
        let error = match result {
            Ok(_) => anyhow::bail!("the cluster released a key for a tampered header"),
            Err(error) => error,
        };
        ensure!(
            error.problem_code() == Some(ProblemCode::BadImage),
            "the request was rejected for an unexpected reason: {error}"
        );
        self.narrator.add_paragraph(format!(
            "Byte {TAMPERED_BYTE_OFFSET} of {} was changed from {} to {}; the image looks the same. Bob, who has a \
             view left, submits the modified file, and the cluster responds: “{}”.",
            old_header.len(),
            old_header[TAMPERED_BYTE_OFFSET],
            new_header[TAMPERED_BYTE_OFFSET],
            error_reason(error.reason())
        ));
        self.narrator.add_image("changed.png", &tampered, "The same cover, with one header byte changed")
    }

    async fn restart_killed_node(&mut self, killed: NodeId) -> Result<()> {
        self.narrator.start_step("The killed node restarts");
        let start = now();
        self.nodes.local.restart(killed)?;
        let coordinator = self.nodes.wait_until_ready().await?;
        self.narrator.add_paragraph(format!(
            "Node {killed} caught up and was active again {:.0} ms after restarting. Node {} is the coordinator.",
            now().since(start).as_secs_f64() * 1000.0,
            coordinator.node
        ));
        Ok(())
    }

    async fn lease_view(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("Bob reserves his last view for offline use");
        let ViewLeaseReceipt { until: expires, response } =
            users.bob.lease(&photo.sealed, LEASED_VIEWS, LEASE_TTL).await?;
        let balance = response.right.context("the response does not include the remaining views")?;
        let granted = BOBS_VIEWS + EXTRA_VIEWS;
        // Bob has spent his initial views, and one more when the coordinator was killed.
        let spent = BOBS_VIEWS + 1;
        let expected = ViewBalance { granted, spent, leased: LEASED_VIEWS, ..ViewBalance::default() };
        ensure!(balance == expected, "Bob's permissions are {balance:?}, expected {expected:?}");
        self.narrator.add_paragraph(format!(
            "One view is leased until {}: {} of {} left, {} spent, {} leased.",
            format_local(expires.0),
            balance.left,
            balance.granted,
            balance.spent,
            balance.leased
        ));
        Ok(())
    }

    async fn verify_audit_chain(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("Alice verifies the audit chain");
        let report = self.fetch_audit_report(users, photo).await?;
        audit::verify(&report).context("audit chain verification failed")?;
        let head_hash = report.link.to_string();
        self.narrator.add_paragraph(format!(
            "{} form a hash chain: each contains the hash of the previous entry. Replaying them yields the hash that \
             the cluster reports: {}…",
            pluralize(report.entries, "entry", "entries"),
            &head_hash[..SHOWN_HEX_DIGITS]
        ));
        for (user, balance) in &report.rights {
            let ViewBalance { granted, left, spent, revoked, burnt, leased, .. } = balance;
            ensure!(balance.is_conserved(), "the view counts for {} do not add up: {balance:?}", users.name_of(*user));
            self.narrator.add_paragraph(format!(
                "{}: {granted} granted = {left} left + {spent} spent + {revoked} revoked + {burnt} burned + {leased} \
                 leased",
                users.name_of(*user)
            ));
        }
        // Modifying any entry must break the chain.
        let mut tampered = report;
        if let Some(entry) = tampered.audit.first_mut() {
            entry.at = UnixMillis(entry.at.0 + 1);
        }
        let error = audit::verify(&tampered).err().context("a tampered audit entry was not detected")?;
        self.narrator.add_paragraph(format!(
            "If the first view's timestamp is shifted by 1 ms, verification fails: “{}”.",
            error_reason(error)
        ));
        Ok(())
    }

    async fn compare_replicas(&mut self) -> Result<()> {
        self.narrator.start_step("The replicas are identical");
        let StateHashResponse { commit, hash } = wait_for_convergence(&self.nodes.cluster).await?;
        self.narrator.add_paragraph(format!(
            "All {} have applied {commit} entries and report the same state hash: {}…",
            format_count(NODES.into(), "node"),
            &hash[..SHOWN_HEX_DIGITS]
        ));
        Ok(())
    }

    fn view_offline(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("All nodes are stopped, and Bob opens the photo with the leased view");
        self.nodes.local.stop_nodes();
        let store = ViewLeaseStore::open(&users.bob.identity)?;
        let spend_leased_view =
            || store.spend(photo.sealed.image, UnixMillis(unix_millis()), |view_key| open_original(photo, view_key));
        let (plaintext, left) = spend_leased_view()?;
        self.narrator.add_paragraph(format!(
            "No nodes are running. Bob's machine decrypted the image with the key stored in his lease. He has {} left.",
            format_count(left, "leased view")
        ));
        let retry_error = spend_leased_view().err().context("a spent lease was accepted again")?;
        let is_spent = matches!(retry_error.downcast_ref(), Some(ViewLeaseError::Spent));
        ensure!(is_spent, "the lease was rejected for an unexpected reason: {retry_error:#}");
        self.narrator.add_paragraph(format!("A second attempt fails: “{}”.", error_reason(&retry_error)));
        self.narrator.add_image("bob-offline.jpg", &plaintext, "What Bob sees while offline")
    }
}

/// Unseals the photo and verifies that it matches Alice's original.
fn open_original(photo: &TourPhoto, view_key: &ViewKey) -> Result<Vec<u8>> {
    let plaintext = photo.sealed.open(view_key)?;
    check_original(photo, &plaintext, view_key)?;
    Ok(plaintext)
}

fn check_original(photo: &TourPhoto, plaintext: &[u8], view_key: &ViewKey) -> Result<()> {
    crate::load::verification_workers::compare_bytes(plaintext, &photo.original.bytes).map_err(anyhow::Error::msg)?;
    ensure!(view_key.name == photo.original.name, "the encrypted image has the unexpected name \"{}\"", view_key.name);
    Ok(())
}

/// Re-encodes the sealed image as a JPEG, as a chat app would.
fn recompress(sealed: &[u8]) -> Result<Bytes> {
    let mut file = std::io::Cursor::new(Vec::new());
    image::load_from_memory(sealed)?.to_rgb8().write_to(&mut file, image::ImageFormat::Jpeg)?;
    Ok(file.into_inner().into())
}

/// Flips one header bit in the sealed image and re-encodes it losslessly.
fn flip_header_bit(sealed: &SealedImageFile) -> Result<Bytes> {
    const SAMPLES_PER_PIXEL: usize = 3;
    const SAMPLES_PER_BYTE: usize = 2;

    let banner_rows = image_cloud_image::inspect(&sealed.bytes, &sealed.limits)?.banner_rows as usize;
    let mut pixels = image::load_from_memory_with_format(&sealed.bytes, image::ImageFormat::Png)?.to_rgb8();
    // The header is hidden in the rows below the cover's banner. Each sample (one color channel of a pixel) carries
    // four bits, high nibble first.
    let banner_samples = banner_rows * pixels.width() as usize * SAMPLES_PER_PIXEL;
    let offset = banner_samples + SAMPLES_PER_BYTE * TAMPERED_BYTE_OFFSET;
    let sample = pixels.get_mut(offset).context("the sample offset is outside the encrypted image")?;
    *sample ^= 1;
    let mut file = std::io::Cursor::new(Vec::new());
    pixels.write_to(&mut file, image::ImageFormat::Png)?;
    Ok(file.into_inner().into())
}
