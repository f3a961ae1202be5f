//! Endpoints for blobs: the encrypted images that the cluster stores for their recipients.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;
use std::time::Duration;

use actix_web::body::SizedStream;
use actix_web::http::header::CONTENT_LENGTH;
use actix_web::{HttpRequest, HttpResponse, web};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::blobs::{FileHash, KeptFile, route};
use image_cloud_base::protocol::problem::ProblemCode;
use serde::Deserialize;
use tokio::time::timeout;
use utoipa::IntoParams;

use super::auth;
use super::error::Refusal;
use super::openapi_errors::{OfKeptReads, OfKeptWrites};
use crate::services::{Arriving, Node, Turn, refused};

/// Idle timeout for uploads. A photo can take a long time on a slow network, so the total time is limited only by the
/// connection age (`http.connection_s`).
const SILENCE: Duration = Duration::from_secs(30);

/// Read size when streaming a blob.
const PIECE: usize = 256 << 10;

/// Store an image in the cluster
///
/// The body is an encrypted image, encrypted a second time with a key that only the caller holds, optionally followed
/// by its preview. `Content-Length` is required. The response is sent once a majority of the nodes have stored it on
/// disk. Unless an offer references it within an hour, it is quarantined and later deleted.
#[utoipa::path(put, path = route::KEPT, operation_id = "kept_put", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Of this request")),
    request_body(content = [u8], content_type = "application/octet-stream"), security(("signature" = [])),
    responses((status = 200, description = "On the disks of a majority", body = KeptFile), OfKeptWrites))]
pub async fn put(node: web::Data<Node>, request: HttpRequest, body: web::Payload) -> Result<HttpResponse, Refusal> {
    let claim = auth::required_claim(&request)?;
    auth::check_time(&node, &claim)?;
    // The signature covers the body hash, which is also the blob's content address.
    let hash = FileHash(claim.authorization.body.0);
    auth::authenticated(&node, &request, claim).await?;
    let bytes = request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let bytes = bytes.ok_or_else(|| Refusal::new(ProblemCode::BadRequest, "send the file with its Content-Length"))?;
    let file = KeptFile { hash, bytes };
    let (arriving, _turn) = node.kept.begin(file).await?;
    receive(arriving, body).await?;
    node.kept.spread(file).await?;
    Ok(HttpResponse::Ok().json(file))
}

/// Writes the body to `arriving`. `None` means that the node already has the blob, so the body is discarded.
async fn receive(mut arriving: Option<Arriving>, mut body: web::Payload) -> Result<(), Refusal> {
    loop {
        let piece = timeout(SILENCE, body.next()).await.map_err(|_| {
            let detail = format!("nothing has come for {} s: send the file again", SILENCE.as_secs());
            Refusal::new(ProblemCode::TooSlow, detail)
        })?;
        match piece {
            Some(Ok(piece)) => {
                if let Some(arriving) = &mut arriving {
                    arriving.add(&piece).await.map_err(refused)?;
                }
            }
            Some(Err(error)) => return Err(Refusal::new(ProblemCode::BadRequest, error.to_string())),
            None => break,
        }
    }
    if let Some(arriving) = arriving {
        arriving.finish().await.map_err(refused)?;
    }
    Ok(())
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct KeptQuery {
    /// Number of an offer sent or received by the caller, or of one of the caller's share links.
    letter: u64,
    /// Byte offset to start from.
    #[serde(default)]
    from: u64,
}

/// Download the stored image of an offer, or the image list of a share link
///
/// The image is still encrypted twice. The offer contains the outer key, encrypted for its recipient.
#[utoipa::path(get, path = route::KEPT, operation_id = "kept_get", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Of this request"), KeptQuery),
    security(("signature" = [])),
    responses((status = 200, description = "The file from that byte on", body = [u8], content_type = "application/octet-stream"),
        OfKeptReads))]
pub async fn get(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<KeptQuery>,
) -> Result<HttpResponse, Refusal> {
    let signer = auth::signed_read(&node, &request).await?;
    let KeptQuery { letter, from } = query.into_inner();
    let (mut there, file, turn) = node.kept.open(signer.user, letter).await?;
    let Some(rest) = file.bytes.checked_sub(from) else {
        return Err(Refusal::new(ProblemCode::BadRequest, format!("from={from}: the file has {} bytes", file.bytes)));
    };
    let sought = there.seek(SeekFrom::Start(from));
    sought.map_err(|error| Refusal::new(ProblemCode::Internal, format!("cannot read the picture: {error}")))?;
    let body = SizedStream::new(rest, pieces(there, node.into_inner(), turn));
    Ok(HttpResponse::Ok().content_type("application/octet-stream").body(body))
}

/// Streams a file, aborting if the node fails. The file was just verified, so it is in the page cache and reads do not
/// block this thread.
pub fn pieces(file: File, node: Arc<Node>, turn: Turn) -> impl Stream<Item = io::Result<Bytes>> {
    let failures = node.shared.failures();
    stream::try_unfold((file, turn), move |(mut file, turn)| {
        let has_failed = node.shared.failures() != failures;
        async move {
            if has_failed {
                return Err(io::Error::other("the node failed meanwhile"));
            }
            let mut piece = vec![0; PIECE];
            let read = file.read(&mut piece)?;
            piece.truncate(read);
            Ok((read > 0).then(|| (Bytes::from(piece), (file, turn))))
        }
    })
}
