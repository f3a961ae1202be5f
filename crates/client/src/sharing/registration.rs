//! User registration.

use image_cloud_base::config::secrets::Passphrase;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::sharing::{ClusterIdentity, Registration, UserChanged};
use image_cloud_base::protocol::user::Date;

use super::PeopleError;
use crate::api::{Cluster, fresh_id};
use crate::keystore::{AskPassphrase, Identity, KeyStore};

/// Options for registering a new user.
pub struct Newcomer<'a> {
    /// The requested name. Names are first come, first served.
    pub name: &'a str,
    /// The invitation secret, if the cluster requires one.
    pub invitation: Option<String>,
    /// An optional passphrase that encrypts the new keys.
    pub passphrase: Option<Passphrase>,
}

/// Runs the registration checks that are possible before keys are generated.
pub async fn may_register(
    cluster: &Cluster,
    about: &ClusterIdentity,
    store: &KeyStore,
    newcomer: &Newcomer<'_>,
) -> Result<(), PeopleError> {
    if about.needs_invitation && newcomer.invitation.is_none() {
        return Err(PeopleError::NeedsInvitation);
    }
    let Some(name) = known_here(about, store, newcomer.name)? else { return Ok(()) };
    match cluster.user(None, fresh_id(), &name).await {
        Ok(Some(known)) if known.is_expelled => Err(PeopleError::Expelled { name }),
        // The cluster was restored from a backup that predates this user.
        Ok(None) => Ok(()),
        _ => Err(PeopleError::Registered { name }),
    }
}

/// Returns the registered spelling of `name` if its keys are on this machine.
fn known_here(about: &ClusterIdentity, store: &KeyStore, name: &str) -> Result<Option<String>, PeopleError> {
    let mut mine = store.names(about.cluster_id)?.into_iter();
    Ok(mine.find(|known| known.to_lowercase() == name.to_lowercase()))
}

/// Like [`register`], with an invitation for this name. If local keys already exist, resumes the interrupted
/// registration.
///
/// # Errors
/// Fails if the invitation has expired or the name is taken. See also [`register`].
pub async fn join(
    cluster: &Cluster,
    about: &ClusterIdentity,
    store: &KeyStore,
    newcomer: Newcomer<'_>,
    until: Date,
    ask: AskPassphrase<'_>,
) -> Result<Identity, PeopleError> {
    let name = newcomer.name.to_owned();
    if let Some(known) = known_here(about, store, &name)? {
        let identity = store.load(about.cluster_id, &known, ask)?;
        match cluster.user(Some(identity.signer()), fresh_id(), &identity.user().to_string()).await {
            Ok(Some(_)) => return Ok(identity),
            // The cluster was restored from a backup that predates this user.
            Ok(None) => {}
            Err(error) if error.refusal() == Some(ProblemCode::SignatureRefused) => {}
            Err(error) => return Err(error.into()),
        }
        let registration =
            Registration { name: known, keys: identity.signer().keys(), invitation: newcomer.invitation };
        cluster.register(identity.signer(), fresh_id(), &registration).await?;
        return Ok(identity);
    }
    match register(cluster, about, store, newcomer, ask).await {
        Ok((identity, _)) => Ok(identity),
        Err(error) => Err(match error.refusal() {
            // The cluster deletes expired and used invitations.
            Some(ProblemCode::Denied) if until <= about.now => PeopleError::InvitationEnded { name, until },
            Some(ProblemCode::Denied | ProblemCode::Conflict) => PeopleError::JoinedAlready { name },
            _ => error,
        }),
    }
}

/// Generates keys locally and registers the user. If local keys exist but the cluster has no record of the user,
/// registers those keys again.
pub async fn register(
    cluster: &Cluster,
    about: &ClusterIdentity,
    store: &KeyStore,
    newcomer: Newcomer<'_>,
    ask: AskPassphrase<'_>,
) -> Result<(Identity, UserChanged), PeopleError> {
    may_register(cluster, about, store, &newcomer).await?;
    let Newcomer { name, invitation, passphrase } = newcomer;
    if let Some(name) = known_here(about, store, name)? {
        let identity = store.load(about.cluster_id, &name, ask)?;
        let registration = Registration { name, keys: identity.signer().keys(), invitation };
        let registered = cluster.register(identity.signer(), fresh_id(), &registration).await?;
        return Ok((identity, registered));
    }
    let mut identity = store.prepare(about.cluster_id, name, passphrase.as_ref(), ask)?;
    let signer = identity.signer().clone();
    let registration = Registration { name: name.to_owned(), keys: signer.keys(), invitation };
    match cluster.register(&signer, fresh_id(), &registration).await {
        Ok(registered) => {
            identity.finish_registration(registered.user)?;
            Ok((identity, registered))
        }
        Err(error) => {
            // An earlier attempt may have succeeded, so delete the keys only if the name or invitation is taken and no
            // user is registered with these keys.
            if matches!(error.refusal(), Some(ProblemCode::Conflict | ProblemCode::Denied)) {
                let known = cluster.user(Some(&signer), fresh_id(), &identity.user().to_string()).await;
                let is_nobody = match &known {
                    Ok(user) => user.is_none(),
                    Err(error) => error.refusal() == Some(ProblemCode::SignatureRefused),
                };
                if is_nobody {
                    identity.abandon_registration()?;
                }
            }
            Err(error.into())
        }
    }
}
