//! Users, their public keys, and the commands that change users in the ledger (the replicated state).

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{UserId, UserKeyId, hexadecimal_id};

/// Maximum user name length, in bytes.
pub const MAX_NAME_BYTES: usize = 64;

/// Maximum difference between a request's signing time and its log entry's timestamp, in milliseconds: two minutes.
pub const MAX_SIGNATURE_SKEW_MS: u64 = 120_000;

hexadecimal_id!(
    /// A public key.
    PublicKey, 32, "a public key", "^[0-9A-Fa-f]{64}$"
);
hexadecimal_id!(
    /// The hash of an invitation secret. Redeeming the invitation requires the secret itself.
    InvitationId, 32, "an invitation hash", "^[0-9A-Fa-f]{64}$"
);

hexadecimal_id!(
    /// The BLAKE3-256 hash of a signed request's body.
    BodyHash, 32, "a body hash", "^[0-9A-Fa-f]{64}$"
);

impl BodyHash {
    pub fn from_body(body: &[u8]) -> BodyHash {
        BodyHash(*blake3::hash(body).as_bytes())
    }
}

/// A timestamp in Unix milliseconds, according to the majority of the cluster's clocks unless the field specifies
/// another clock. Used for expiry and signature checks. Elapsed time is measured with the ledger's
/// [`LedgerTime`](crate::protocol::ledger::LedgerTime) instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
#[schema(as = Date)]
pub struct UnixMillis(pub u64);

/// A user's two public keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename = "UserKeys")]
#[schema(as = UserKeys)]
pub struct UserPublicKeys {
    /// The Ed25519 key (RFC 8032) that verifies the user's signatures.
    pub signing: PublicKey,
    /// The X25519 key (RFC 7748) for encrypting data to the user.
    pub agreement: PublicKey,
}

impl UserPublicKeys {
    /// Derives the ID of the user who registers with these keys. Key rotation does not change a user's ID.
    pub fn user(&self) -> UserId {
        UserId(self.hash("image-cloud 2026 user id v1"))
    }

    /// Derives the ID of this key pair.
    pub fn id(&self) -> UserKeyId {
        let hash = self.hash("image-cloud 2026 user key id v1");
        UserKeyId(*hash.first_chunk().expect("hash is 32 bytes"))
    }

    fn hash(&self, context: &str) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key(context);
        hasher.update(&self.signing.0).update(&self.agreement.0);
        *hasher.finalize().as_bytes()
    }
}

/// The signature metadata stored in the log. The receiving node verifies the signature itself; the ledger checks that
/// the keys are still current and that the request is recent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Signed")]
pub struct SignatureKeyAndTime {
    /// ID of the signing key.
    pub key: UserKeyId,
    /// Signing time, according to the signer's clock.
    pub at: UnixMillis,
}

/// The authorization for a registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Admission")]
pub enum RegistrationAuthorization {
    /// The receiving node listens on loopback, where no invitation is required.
    Open,
    /// The user presented this invitation, which the registration consumes.
    Invited(InvitationId),
}

/// A user table command. Append new variants at the end: they are encoded on disk by index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "UserCommand")]
pub enum UserAccountCommand {
    /// Registers the caller. Must be signed with `keys`.
    Register {
        /// The user name, assigned to the first user who registers it.
        name: String,
        keys: UserPublicKeys,
        admission: RegistrationAuthorization,
    },
    /// Replaces the caller's keys. Must be signed with the old keys.
    Rotate {
        /// The new keys.
        to: UserPublicKeys,
    },
    /// Creates a single-use invitation. Administrators only.
    Invite {
        /// The hash of the secret.
        invitation: InvitationId,
        /// Expiry time.
        until: UnixMillis,
    },
    /// Expels a user, so that all of their later requests are rejected. Administrators only.
    Expel { user: UserId },
    /// Allows a user who lost their keys to re-register the name with new keys. Administrators only.
    Reset {
        user: UserId,
        /// Deadline for re-registering.
        until: UnixMillis,
    },
    /// Like [`Invite`](Self::Invite), but safe to retry: it also stores a *receipt* for the request, and creates no
    /// invitation if that receipt already exists. Administrators only.
    InviteOnce {
        /// The hash of the secret.
        invitation: InvitationId,
        /// The hash of the request ID. The ledger stores it as a second invitation, which no secret can redeem. A retry
        /// therefore finds the receipt even after the real invitation has been redeemed.
        receipt: InvitationId,
        /// Expiry time of the invitation and the receipt.
        until: UnixMillis,
    },
}

/// A user's public record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct User {
    /// The user ID, which is stable across key changes.
    pub id: UserId,
    /// The user name.
    pub name: String,
    /// The user's current public keys.
    pub keys: UserPublicKeys,
    /// Whether the user was expelled.
    pub is_expelled: bool,
    /// The time an administrator reset the user's keys, if ever. Anyone sharing with this user should be warned.
    #[serde(default)]
    pub reset: Option<UnixMillis>,
}

/// Validates the recipient of a grant. `found_user` is the result of looking up `name_or_id` in the cluster.
///
/// # Errors
/// Returns a one-line message if the user is unknown or expelled.
pub fn resolve_recipient(name_or_id: &str, found_user: Option<User>) -> Result<User, String> {
    let escaped = name_or_id.escape_debug();
    match found_user {
        Some(user) if user.is_expelled => Err(format!(
            "{} is banned from the cluster and cannot open images; hint: choose a different recipient",
            user.name.escape_debug()
        )),
        Some(user) => Ok(user),
        None if name_or_id.parse::<UserId>().is_ok() => {
            Err(format!("user {escaped} not found; hint: run `client users` to list users"))
        }
        None => Err(format!(
            "user {escaped} not found; hint: run `client register {escaped}` on the cluster's machine, or \
             `client invite {escaped}` for another machine"
        )),
    }
}

/// Validates a user name.
///
/// # Errors
/// Returns a one-line description of the problem.
pub fn check_name(name: &str) -> Result<(), String> {
    // Allow only ASCII, because homoglyphs and invisible characters would enable impersonation.
    let is_allowed = |ch: char| ch.is_ascii_alphanumeric() || matches!(ch, '.' | '_' | '-' | '@' | '+');
    let escaped = name.escape_debug();
    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        return Err(format!("user name must be 1 to {MAX_NAME_BYTES} bytes long, but \"{escaped}\" is {}", name.len()));
    }
    if let Some(ch) = name.chars().find(|ch| !is_allowed(*ch)) {
        return Err(format!(
            "user name \"{escaped}\" contains invalid character \"{}\" (allowed: letters a to z, digits and . _ - @ +)",
            ch.escape_debug()
        ));
    }
    if !name.starts_with(|ch: char| ch.is_ascii_alphanumeric()) {
        return Err(format!("user name \"{escaped}\" must start with a letter or digit"));
    }
    if name.parse::<UserId>().is_ok() {
        return Err(format!("user name \"{escaped}\" looks like a user ID; hint: choose a different name"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expelled_and_unknown_recipients_have_distinct_errors() {
        let keys = UserPublicKeys { signing: PublicKey([1; 32]), agreement: PublicKey([2; 32]) };
        let bob = User { id: keys.user(), name: "bob".to_owned(), keys, is_expelled: false, reset: None };
        assert_eq!(resolve_recipient("Bob", Some(bob.clone())), Ok(bob.clone()));
        let expelled_error = resolve_recipient("bob", Some(User { is_expelled: true, ..bob })).unwrap_err();
        assert!(expelled_error.contains("bob is banned") && !expelled_error.contains("register"), "{expelled_error}");
        assert!(resolve_recipient("eve", None).unwrap_err().contains("`client register eve`"));
        let unknown_id_error = resolve_recipient(&"0".repeat(64), None).unwrap_err();
        assert!(
            !unknown_id_error.contains("register"),
            "error should not suggest registering an ID: {unknown_id_error}"
        );
    }

    #[test]
    fn ambiguous_and_confusable_names_are_rejected() {
        for name in ["alice", "Bob7", "a.b-c_d@e+f"] {
            assert_eq!(check_name(name), Ok(()), "{name}");
        }
        for name in [
            "",
            "a b",
            "a=1",
            "a,b",
            "a\n",
            "\u{202e}ecila",
            "a/b",
            "José",
            "\u{430}lice",
            "alice\u{3164}",
            "..",
            "-a",
            &"a".repeat(65),
            &"0".repeat(64),
        ] {
            assert!(check_name(name).is_err(), "{name:?}");
        }
    }
}
