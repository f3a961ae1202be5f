//! Signs the requests of a user. Each attempt gets a new signature, because nodes accept a signature for only two minutes.

use image_cloud_base::config::secrets::{SecretsError, random};
use image_cloud_base::id::{ClusterId, RequestId, UserId};
use image_cloud_base::identity::{SignedRequest, UserSecret};
use image_cloud_base::protocol::user::{BodyHash, Date, UserKeys};
use image_cloud_base::time::unix_millis;

/// An id that no other request has.
pub fn fresh_id() -> RequestId {
    RequestId(rand::random())
}

/// A user of one cluster, with the secret keys. `Debug` does not print the keys.
#[derive(Clone, Debug)]
pub struct Signer {
    pub cluster: ClusterId,
    pub user: UserId,
    secret: UserSecret,
}

impl Signer {
    pub fn new(cluster: ClusterId, user: UserId, secret: UserSecret) -> Signer {
        Signer { cluster, user, secret }
    }

    /// A new user, whose keys are in memory only.
    ///
    /// # Errors
    /// The system has no randomness.
    pub fn fresh(cluster: ClusterId) -> Result<Signer, SecretsError> {
        let secret = UserSecret::from_bytes(&random()?);
        Ok(Signer::new(cluster, secret.public().user(), secret))
    }

    /// The user's public keys.
    pub fn keys(&self) -> UserKeys {
        self.secret.public()
    }

    /// The user's secret keys.
    pub fn secret(&self) -> &UserSecret {
        &self.secret
    }

    /// Returns the value of the `Authorization` header for this request, signed now. `path` includes the query, encoded as it is sent.
    pub fn authorization(&self, method: &str, path: &str, body: BodyHash, id: RequestId) -> String {
        let Signer { cluster, user, secret } = self;
        let (key, at) = (secret.public().id(), Date(unix_millis()));
        let request = SignedRequest { cluster: *cluster, user: *user, key, method, path, body, at, id };
        request.sign(secret).to_string()
    }
}
