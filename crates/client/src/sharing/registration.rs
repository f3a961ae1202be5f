//! Registers a new user at a cluster.

use image_cloud_base::config::secrets::Passphrase;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::sharing::{ClusterIdentity, Registration, UserChanged};
use image_cloud_base::protocol::user::Date;

use super::PeopleError;
use crate::api::{Cluster, fresh_id};
use crate::keystore::{AskPassphrase, Identity, KeyStore};

/// A user who wants to register.
pub struct Newcomer<'a> {
    /// The wanted name. It belongs to the first user who registers it.
    pub name: &'a str,
    /// The secret of an invitation, where one is needed.
    pub invitation: Option<String>,
    /// The passphrase that encrypts the new keys, if they are to have one.
    pub passphrase: Option<Passphrase>,
}

/// Checks whether this name can be registered, as far as that is known before any keys are made.
///
/// # Errors
/// The reason why it cannot.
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
        // The cluster was restored from a backup that is older than this user.
        Ok(None) => Ok(()),
        _ => Err(PeopleError::Registered { name }),
    }
}

/// Returns the name in its registered spelling, if its keys are on this machine.
fn known_here(about: &ClusterIdentity, store: &KeyStore, name: &str) -> Result<Option<String>, PeopleError> {
    let mut mine = store.names(about.cluster_id)?.into_iter();
    Ok(mine.find(|known| known.to_lowercase() == name.to_lowercase()))
}

/// Like [`register`], for a newcomer with an invitation for this name. If the keys of that name are here already, an earlier call was
/// interrupted: this one finishes it.
///
/// # Errors
/// As [`register`]; the invitation has ended, or somebody has the name.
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
            // The cluster was restored from a backup that is older than this user.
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
            // The cluster forgets an invitation that has ended or was used.
            Some(ProblemCode::Denied) if until <= about.now => PeopleError::InvitationEnded { name, until },
            Some(ProblemCode::Denied | ProblemCode::Conflict) => PeopleError::JoinedAlready { name },
            _ => error,
        }),
    }
}

/// Makes keys on this machine, and registers their owner at the cluster. If the cluster has forgotten a user whose keys are here, registers
/// these keys again.
///
/// # Errors
/// The cluster does not take the newcomer, or the keys cannot be stored.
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
            // An earlier attempt may have succeeded. So the keys are deleted only if somebody else has the name or has used the invitation,
            // and the cluster knows no user with these keys.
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
