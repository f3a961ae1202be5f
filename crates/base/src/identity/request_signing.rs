//! Request signing: the canonical message that a user signs, and the headers that carry the signature.
//!
//! ```text
//! authorization: Image-Cloud user=USER,key=KEY,time=UNIX_MS,body=BLAKE3,signature=BASE64
//! idempotency-key: REQUEST_ID
//! ```
//! The signature covers the following lines, each terminated by a line feed. A path that contains a line feed never
//! verifies, because it could spoof the subsequent lines.
//! ```text
//! image-cloud request v1
//! cluster=CLUSTER_ID
//! user=USER_ID
//! key=KEY_ID
//! method=POST
//! path=/api/v1/images/rights
//! body=BLAKE3-256 of the body
//! time=milliseconds since 1970
//! id=REQUEST_ID
//! ```

use std::fmt;
use std::str::Split;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_protocol::id::{ClusterId, RequestId, UserId, UserKeyId};
use image_cloud_protocol::user::{BodyHash, PublicKey, UnixMillis};
use thiserror::Error;

use super::user_keys::{SIGNATURE_BYTES, Signature, UserPrivateKeys, verify};

/// The `Authorization` scheme for signed requests.
pub const AUTH_SCHEME: &str = "Image-Cloud";

/// The request fields covered by a signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignedRequestFields<'a> {
    pub cluster: ClusterId,
    pub user: UserId,
    /// ID of the signing key.
    pub key: UserKeyId,
    /// The HTTP method.
    pub method: &'a str,
    /// The path and query, exactly as sent.
    pub path: &'a str,
    /// BLAKE3-256 of the body.
    pub body: BodyHash,
    /// Signing time, according to the signer's clock.
    pub at: UnixMillis,
    pub id: RequestId,
}

impl SignedRequestFields<'_> {
    fn canonical_message(&self) -> Vec<u8> {
        let SignedRequestFields { cluster, user, key, method, path, body, at, id } = self;
        format!(
            "image-cloud request v1\ncluster={cluster}\nuser={user}\nkey={key}\nmethod={method}\npath={path}\n\
             body={body}\ntime={}\nid={id}\n",
            at.0
        )
        .into_bytes()
    }

    pub fn sign(&self, secret: &UserPrivateKeys) -> AuthorizationHeader {
        let SignedRequestFields { user, key, body, at, .. } = *self;
        AuthorizationHeader { user, key, at, body, signature: secret.sign(&self.canonical_message()) }
    }

    /// Returns whether `signature` is valid for this request under the given public key.
    pub fn is_signed_by(&self, public_key: &PublicKey, signature: &Signature) -> bool {
        !self.path.contains('\n') && verify(public_key, &self.canonical_message(), signature)
    }
}

/// The contents of a signed request's `Authorization` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthorizationHeader {
    pub user: UserId,
    /// ID of the signing key.
    pub key: UserKeyId,
    /// Signing time.
    pub at: UnixMillis,
    /// BLAKE3-256 of the body.
    pub body: BodyHash,
    pub signature: Signature,
}

/// The `Authorization` header is malformed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("malformed Authorization header (expected {AUTH_SCHEME} user=…,key=…,time=…,body=…,signature=…): {why}")]
pub struct AuthorizationHeaderError {
    pub(crate) why: String,
}

impl fmt::Display for AuthorizationHeader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AuthorizationHeader { user, key, at, body, signature } = self;
        let signature = BASE64_STANDARD.encode(signature);
        write!(formatter, "{AUTH_SCHEME} user={user},key={key},time={},body={body},signature={signature}", at.0)
    }
}

impl AuthorizationHeader {
    /// Parses the header parameters that follow the scheme.
    pub fn parse(parameters: &str) -> Result<AuthorizationHeader, AuthorizationHeaderError> {
        let mut parts = parameters.split(',');
        let user = next_parameter(&mut parts, "user")?.parse().map_err(malformed)?;
        let key = next_parameter(&mut parts, "key")?.parse().map_err(malformed)?;
        let at = next_parameter(&mut parts, "time")?.parse().map(UnixMillis).map_err(malformed)?;
        let body = next_parameter(&mut parts, "body")?.parse().map_err(malformed)?;
        let signature = decode_signature(next_parameter(&mut parts, "signature")?)?;
        if parts.next().is_some() {
            return Err(malformed("unexpected parameters after the signature"));
        }
        Ok(AuthorizationHeader { user, key, at, body, signature })
    }
}

/// Consumes the next part, which must be `name=VALUE`, and returns the value.
fn next_parameter<'a>(parts: &mut Split<'a, char>, name: &str) -> Result<&'a str, AuthorizationHeaderError> {
    let part = parts.next().unwrap_or_default();
    match part.trim().split_once('=') {
        Some((found, value)) if found == name => Ok(value),
        _ => Err(malformed(format!("{name}= is missing or out of order"))),
    }
}

fn decode_signature(encoded: &str) -> Result<Signature, AuthorizationHeaderError> {
    let bytes = BASE64_STANDARD.decode(encoded).map_err(malformed)?;
    bytes.try_into().map_err(|_| malformed(format!("signature must be {SIGNATURE_BYTES} bytes")))
}

fn malformed(reason: impl fmt::Display) -> AuthorizationHeaderError {
    AuthorizationHeaderError { why: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(seed: u8) -> UserPrivateKeys {
        UserPrivateKeys::from_bytes(&[seed; 64])
    }

    fn request() -> SignedRequestFields<'static> {
        let keys = secret(1).public();
        SignedRequestFields {
            cluster: ClusterId([1; 32]),
            user: keys.user(),
            key: keys.id(),
            method: "POST",
            path: "/api/v1/images/rights?a=b",
            body: BodyHash::from_body(b"body"),
            at: UnixMillis(1_700_000_000_000),
            id: RequestId([3; 16]),
        }
    }

    #[test]
    fn signature_covers_every_field() {
        let request = request();
        let (key, signature) = (secret(1).public().signing, request.sign(&secret(1)).signature);
        assert!(request.is_signed_by(&key, &signature));
        let tampered_requests = [
            SignedRequestFields { cluster: ClusterId([2; 32]), ..request },
            SignedRequestFields { user: UserId([2; 32]), ..request },
            SignedRequestFields { key: UserKeyId([2; 8]), ..request },
            SignedRequestFields { method: "PUT", ..request },
            SignedRequestFields { path: "/api/v1/images/rights?a=c", ..request },
            SignedRequestFields { path: "/api/v1/images/rights?a=b\nbody=", ..request },
            SignedRequestFields { body: BodyHash::from_body(b"Body"), ..request },
            SignedRequestFields { at: UnixMillis(1_700_000_000_001), ..request },
            SignedRequestFields { id: RequestId([4; 16]), ..request },
        ];
        for tampered in tampered_requests {
            assert!(!tampered.is_signed_by(&key, &signature), "{tampered:?}");
        }
        assert!(!request.is_signed_by(&secret(2).public().signing, &signature));
    }

    /// Third-party clients sign the same message, so its format must not change.
    #[test]
    fn canonical_message_matches_documentation() {
        let SignedRequestFields { cluster, user, key, body, .. } = request();
        let expected = format!(
            "image-cloud request v1\ncluster={cluster}\nuser={user}\nkey={key}\nmethod=POST\n\
             path=/api/v1/images/rights?a=b\nbody={body}\ntime=1700000000000\nid=03030303030303030303030303030303\n"
        );
        assert_eq!(String::from_utf8(request().canonical_message()).unwrap(), expected);
    }

    #[test]
    fn header_round_trips_and_malformed_headers_are_rejected() {
        let authorization = request().sign(&secret(1));
        let header = authorization.to_string();
        let (scheme, parameters) = header.split_once(' ').unwrap();
        assert_eq!(scheme, AUTH_SCHEME);
        assert_eq!(AuthorizationHeader::parse(parameters), Ok(authorization));
        for malformed in
            ["", "user=1", &parameters[1..], &format!("{parameters},x=1"), &parameters.replace("time=", "time=-")]
        {
            assert!(AuthorizationHeader::parse(malformed).is_err(), "{malformed}");
        }
    }
}
