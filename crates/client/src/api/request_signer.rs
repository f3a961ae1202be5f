//! Request signing. Each attempt is signed separately, because signatures expire after two minutes.

use image_cloud_base::config::secrets::{SecretsError, random_bytes};
use image_cloud_base::identity::{SignedRequestFields, UserPrivateKeys};
use image_cloud_base::time::unix_millis;
use image_cloud_protocol::id::{ClusterId, RequestId, UserId};
use image_cloud_protocol::user::{BodyHash, UnixMillis, UserPublicKeys};

/// Generates a random request ID.
pub fn new_request_id() -> RequestId {
    RequestId(rand::random())
}

/// A user's identity and secret keys for one cluster. The `Debug` output omits the keys.
#[derive(Clone, Debug)]
pub struct UserRequestSigner {
    pub cluster: ClusterId,
    pub user: UserId,
    secret: UserPrivateKeys,
}

impl UserRequestSigner {
    pub fn new(cluster: ClusterId, user: UserId, secret: UserPrivateKeys) -> UserRequestSigner {
        UserRequestSigner { cluster, user, secret }
    }

    /// Generates a new user with in-memory keys.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn generate(cluster: ClusterId) -> Result<UserRequestSigner, SecretsError> {
        let secret = UserPrivateKeys::from_bytes(&random_bytes()?);
        Ok(UserRequestSigner::new(cluster, secret.public().user(), secret))
    }

    /// Returns the user's public keys.
    pub fn keys(&self) -> UserPublicKeys {
        self.secret.public()
    }

    /// Returns the user's secret keys.
    pub fn secret(&self) -> &UserPrivateKeys {
        &self.secret
    }

    /// Signs a request with the current time and returns the `Authorization` header value. `path` includes the query
    /// string, encoded as it is sent.
    pub fn authorization(&self, method: &str, path: &str, body: BodyHash, id: RequestId) -> String {
        let UserRequestSigner { cluster, user, secret } = self;
        let key = secret.public().id();
        let at = UnixMillis(unix_millis());
        let request = SignedRequestFields { cluster: *cluster, user: *user, key, method, path, body, at, id };
        request.sign(secret).to_string()
    }
}
