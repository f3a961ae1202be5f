//! User registration: generates keys on this machine, and registers the public keys with the cluster under a name.
//!
//! The keys are stored before the request is sent, so that an interrupted registration can be resumed.

use image_cloud_base::config::secrets::Passphrase;
use image_cloud_client::api::{Cluster, new_request_id};
use image_cloud_client::keystore::{KeyStore, PassphrasePrompt, UserIdentity};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::sharing_api::{ClusterIdentityResponse, RegisterUserRequest, UserChangeResponse};
use image_cloud_protocol::user::UnixMillis;

use super::SharingError;

/// Options for registering a new user.
pub struct RegistrationOptions<'a> {
    /// The requested name. Names are first come, first served.
    pub name: &'a str,
    /// The invitation secret, if the cluster requires one.
    pub invitation: Option<String>,
    /// An optional passphrase that encrypts the new keys.
    pub passphrase: Option<Passphrase>,
}

/// Runs the registration checks that are possible before keys are generated.
pub async fn check_registration(
    cluster: &Cluster,
    cluster_identity: &ClusterIdentityResponse,
    store: &KeyStore,
    options: &RegistrationOptions<'_>,
) -> Result<(), SharingError> {
    if cluster_identity.needs_invitation && options.invitation.is_none() {
        return Err(SharingError::NeedsInvitation);
    }
    let Some(name) = find_local_name(cluster_identity, store, options.name)? else { return Ok(()) };
    // This machine already has keys for the name. They may be registered again only if the cluster has lost the user.
    let no_signer = None;
    match cluster.user(no_signer, new_request_id(), &name).await {
        Ok(Some(user)) if user.is_expelled => Err(SharingError::Expelled { name }),
        // The cluster was restored from a backup that predates this user.
        Ok(None) => Ok(()),
        // If the lookup fails, assume that the local keys are still registered.
        Ok(Some(_)) | Err(_) => Err(SharingError::Registered { name }),
    }
}

/// Like [`register`], with an invitation for this name. If local keys already exist, resumes the interrupted
/// registration.
///
/// # Errors
/// Fails if the invitation has expired or the name is taken. See also [`register`].
pub async fn join(
    cluster: &Cluster,
    cluster_identity: &ClusterIdentityResponse,
    store: &KeyStore,
    options: RegistrationOptions<'_>,
    expires_at: UnixMillis,
    prompt: PassphrasePrompt<'_>,
) -> Result<UserIdentity, SharingError> {
    let name = options.name.to_owned();
    if let Some(local_name) = find_local_name(cluster_identity, store, &name)? {
        let identity = store.load(cluster_identity.cluster_id, &local_name, prompt)?;
        // Find out whether the cluster accepts these keys. A user lookup does not always check the signature, but the
        // inbox does, so request an arbitrary inbox item.
        let any_item_number = 1;
        match cluster.inbox_item(identity.signer(), any_item_number).await {
            Ok(_) => return Ok(identity),
            // The cluster may have been restored from a backup that predates this user, so register the keys again.
            Err(error) if error.problem_code() == Some(ProblemCode::SignatureRefused) => {}
            Err(error) => return Err(error.into()),
        }
        let registration =
            RegisterUserRequest { name: local_name, keys: identity.signer().keys(), invitation: options.invitation };
        cluster.register(identity.signer(), new_request_id(), &registration).await?;
        return Ok(identity);
    }
    match register(cluster, cluster_identity, store, options, prompt).await {
        Ok((identity, _)) => Ok(identity),
        Err(error) => Err(explain_join_error(error, name, expires_at, cluster_identity.now)),
    }
}

/// Replaces a rejection of the invitation or the name with a more specific error.
fn explain_join_error(error: SharingError, name: String, expires_at: UnixMillis, now: UnixMillis) -> SharingError {
    match error.problem_code() {
        // The cluster deletes both expired and used invitations, so only the expiry time tells them apart.
        Some(ProblemCode::Denied) if expires_at <= now => SharingError::InvitationEnded { name, until: expires_at },
        Some(ProblemCode::Denied | ProblemCode::Conflict) => SharingError::JoinedAlready { name },
        _ => error,
    }
}

/// Generates keys locally and registers the user. If local keys exist but the cluster has no record of the user,
/// registers those keys again.
pub async fn register(
    cluster: &Cluster,
    cluster_identity: &ClusterIdentityResponse,
    store: &KeyStore,
    options: RegistrationOptions<'_>,
    prompt: PassphrasePrompt<'_>,
) -> Result<(UserIdentity, UserChangeResponse), SharingError> {
    check_registration(cluster, cluster_identity, store, &options).await?;
    let RegistrationOptions { name, invitation, passphrase } = options;
    if let Some(local_name) = find_local_name(cluster_identity, store, name)? {
        let identity = store.load(cluster_identity.cluster_id, &local_name, prompt)?;
        let registration = RegisterUserRequest { name: local_name, keys: identity.signer().keys(), invitation };
        let response = cluster.register(identity.signer(), new_request_id(), &registration).await?;
        return Ok((identity, response));
    }

    let mut identity = store.prepare(cluster_identity.cluster_id, name, passphrase.as_ref(), prompt)?;
    let signer = identity.signer().clone();
    let registration = RegisterUserRequest { name: name.to_owned(), keys: signer.keys(), invitation };
    let registration_error = match cluster.register(&signer, new_request_id(), &registration).await {
        Ok(response) => {
            identity.finish_registration(response.user)?;
            return Ok((identity, response));
        }
        Err(error) => error,
    };

    // If the name or the invitation is taken, a retry cannot succeed, so the new keys should be deleted. But an earlier
    // attempt may have registered these same keys, so delete them only if the cluster does not know them.
    let is_name_or_invitation_taken =
        matches!(registration_error.problem_code(), Some(ProblemCode::Conflict | ProblemCode::Denied));
    if is_name_or_invitation_taken {
        let lookup = cluster.user(Some(&signer), new_request_id(), &identity.user().to_string()).await;
        let is_unregistered = match &lookup {
            Ok(user) => user.is_none(),
            Err(lookup_error) => lookup_error.problem_code() == Some(ProblemCode::SignatureRefused),
        };
        if is_unregistered {
            identity.abandon_registration()?;
        }
    }
    Err(registration_error.into())
}

/// Returns the registered spelling of `name` if its keys are on this machine.
fn find_local_name(
    cluster_identity: &ClusterIdentityResponse,
    store: &KeyStore,
    name: &str,
) -> Result<Option<String>, SharingError> {
    let mut names = store.names(cluster_identity.cluster_id)?.into_iter();
    Ok(names.find(|local_name| local_name.to_lowercase() == name.to_lowercase()))
}
