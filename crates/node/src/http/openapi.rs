//! The OpenAPI 3.1 document, generated from the handlers and their types.

use std::sync::LazyLock;

use actix_web::http::header::{CACHE_CONTROL, ETag, EntityTag, Header as _, IfNoneMatch};
use actix_web::{HttpRequest, HttpResponse};
use image_cloud_protocol::job::route;
use image_cloud_protocol::kv::KvWatchEvent;
use image_cloud_protocol::problem_details::ProblemDetails;
use utoipa::openapi::OpenApi as OpenApiDocument;
use utoipa::openapi::security::{ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::{Modify, OpenApi};

use super::openapi_errors::CommonErrors;
use super::{
    announcements, backup, blobs, image_jobs, inbox, join, kv, kv_bulk, kv_watch, log_tail, mailbox, members, metrics,
    node_control, openapi_schemas, owners, relay, rights, share_links, upgrade, users,
};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Image Cloud",
        description = "A cluster that encrypts images for the recipients you choose, with a replicated key-value store. Any \
             node accepts requests. Leader-only requests are forwarded to the leader, which the `x-leader` header \
             identifies. Every GET route also supports HEAD. Errors are problem details (RFC 9457) with a stable \
             `code`, and include `Retry-After` if a retry may succeed."
    ),
    paths(
        kv::list, kv::batch, kv::get, kv::put, kv::delete, kv::add,
        kv_bulk::bulk,
        kv::hash,
        kv_watch::watch,
        image_jobs::seal, image_jobs::label,
        announcements::announcements,
        users::identity, users::list, users::register, users::rotate, users::invite, users::expel, users::reset,
        rights::rights, rights::rights_by_id, rights::look, rights::images, rights::header,
        owners::state, owners::raise_fence, owners::read_record, owners::write_record,
        inbox::list, inbox::write,
        share_links::list, share_links::make, share_links::put, share_links::close,
        blobs::put, blobs::get,
        relay::connect,
        blobs::status, blobs::lost,
        log_tail::log,
        members::members, members::change,
        join::create_code, join::revoke_code, join::join,
        backup::backup, backup::blob,
        upgrade::finish,
        mailbox::exchange,
        node_control::elections, node_control::status, node_control::events, node_control::faults,
        node_control::set_faults, node_control::fail, node_control::add_load, node_control::shutdown,
        node_control::restart,
        document,
        metrics::metrics,
        node_control::livez, node_control::readyz,
    ),
    components(schemas(ProblemDetails, KvWatchEvent)),
    security((), ("admin_token" = [])),
    tags(
        (name = "kv", description = "The key-value store"),
        (name = "images", description = "Image encryption and labeling"),
        (name = "users", description = "Users and their keys"),
        (name = "letters", description = "View requests and image offers between users"),
        (name = "cluster", description = "Cluster state from the replicated log"),
        (name = "node", description = "Status and control of a single node"),
        (name = "health", description = "Health checks and metrics for supervisors and load balancers"),
    ),
    modifiers(&SecuritySchemes),
)]
struct ApiDoc;

struct SecuritySchemes;

impl Modify for SecuritySchemes {
    fn modify(&self, spec: &mut OpenApiDocument) {
        let admin_token = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).description(Some(
            "The cluster's admin token. Admin requests always require it. On non-loopback addresses, all requests \
             require it unless they are marked as public.",
        ));
        let signature = ApiKey::Header(ApiKeyValue::with_description(
            "authorization",
            "`Image-Cloud user=…,key=…,time=…,body=…,signature=…`: an Ed25519 signature over the cluster ID, user \
             ID, key ID, method, path and query, BLAKE3-256 hash of the body, timestamp and request ID. See \
             docs/http-api.md for the exact format.",
        ));
        let components = spec.components.get_or_insert_default();
        components.add_security_scheme("signature", SecurityScheme::ApiKey(signature));
        components.add_security_scheme("admin_token", SecurityScheme::Http(admin_token.build()));
    }
}

/// Returns the OpenAPI document as pretty-printed JSON.
pub fn openapi_json() -> String {
    let mut document = serde_json::to_value(ApiDoc::openapi()).expect("the OpenAPI document is serializable");
    openapi_schemas::adapt_for_generators(&mut document);
    format!("{document:#}")
}

/// The entity tag is this many digits of the document's hash.
const ETAG_HEX_DIGITS: usize = 32;

struct RenderedOpenApiSpec {
    json: String,
    etag: EntityTag,
}

static RENDERED: LazyLock<RenderedOpenApiSpec> = LazyLock::new(|| {
    let json = openapi_json();
    let hash = blake3::hash(json.as_bytes()).to_hex();
    let etag = EntityTag::new_strong(hash[..ETAG_HEX_DIGITS].to_owned());
    RenderedOpenApiSpec { json, etag }
});

/// Get this OpenAPI document
#[utoipa::path(get, path = route::OPENAPI, operation_id = "openapi", tag = "node", security(()),
    params(("if-none-match" = Option<String>, Header, description = "One or more cached `etag` values, or `*` to match any")),
    responses(
        (status = 200, description = "The OpenAPI 3.1 document", body = Object, content_type = "application/json", headers(
            ("etag" = String, description = "Changes whenever the document changes"),
            ("cache-control" = String, description = "Cacheable for one hour"),
        )),
        (status = 304, description = "The document matches `if-none-match`"),
        CommonErrors,
    ))]
pub async fn document(request: HttpRequest) -> HttpResponse {
    let RenderedOpenApiSpec { json, etag } = &*RENDERED;
    let is_cached = match IfNoneMatch::parse(&request) {
        Ok(IfNoneMatch::Any) => true,
        Ok(IfNoneMatch::Items(etags)) => etags.iter().any(|cached| cached.weak_eq(etag)),
        // A malformed header matches nothing.
        Err(_) => false,
    };
    let mut response = if is_cached { HttpResponse::NotModified() } else { HttpResponse::Ok() };
    response.insert_header(ETag(etag.clone())).insert_header((CACHE_CONTROL, "public, max-age=3600"));
    if is_cached { response.finish() } else { response.content_type("application/json").body(json.as_str()) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::super::authorization::RequiredAuth;
    use super::super::routes;
    use super::*;

    fn document() -> Value {
        serde_json::from_str(&openapi_json()).unwrap()
    }

    /// Returns `(path, method, security)` for each operation.
    fn operations(document: &Value) -> BTreeSet<(String, String, Option<String>)> {
        let paths = document["paths"].as_object().unwrap();
        let path_operations = |(path, item): (&String, &Value)| {
            let methods = item.as_object().unwrap().iter();
            let to_tuple = |(method, operation): (&String, &Value)| {
                (path.clone(), method.clone(), operation.get("security").map(Value::to_string))
            };
            methods.map(to_tuple).collect::<Vec<_>>()
        };
        paths.iter().flat_map(path_operations).collect()
    }

    /// The served routes and their authentication requirements must match the document exactly.
    #[test]
    fn served_routes_match_documented_operations() {
        let served = routes::all().into_iter().map(|route| {
            let method = serde_json::to_value(&route.method).unwrap().as_str().unwrap().to_owned();
            let security = match route.auth {
                RequiredAuth::Token => Some("[{\"admin_token\":[]}]".to_owned()),
                RequiredAuth::Signature => Some("[{\"signature\":[]}]".to_owned()),
                RequiredAuth::Public => Some("[{}]".to_owned()),
                RequiredAuth::TokenIfRemote | RequiredAuth::ReadTokenIfRemote | RequiredAuth::SignatureIfRemote => None,
            };
            (route.path, method, security)
        });
        assert_eq!(served.collect::<BTreeSet<_>>(), operations(&document()));
    }

    #[test]
    fn small_json_bodies_are_documented() {
        let document = document();
        for path in ["/api/v1/cluster/members", "/api/v1/faults", "/api/v1/node/fail", "/api/v1/node/load"] {
            let content = &document["paths"][path]["post"]["requestBody"]["content"];
            assert!(content["application/json"]["schema"].is_object(), "{path}: {content}");
        }
    }

    #[test]
    fn every_operation_has_summary_and_unique_id() {
        let document = document();
        assert_eq!(document["openapi"], "3.1.0");
        assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
        let mut ids = BTreeSet::new();
        for (path, method, _) in operations(&document) {
            let operation = &document["paths"][&path][&method];
            assert!(operation["summary"].as_str().is_some_and(|summary| !summary.is_empty()), "{method} {path}");
            assert!(ids.insert(operation["operationId"].as_str().unwrap().to_owned()), "{method} {path}");
            for (status, response) in operation["responses"].as_object().unwrap() {
                assert_ne!(response["description"], "", "{method} {path} {status}");
            }
        }
    }

    #[test]
    fn raw_bodies_are_binary_strings() {
        let document = document();
        let seal = &document["paths"][route::SEAL]["post"];
        for content in [&seal["requestBody"]["content"], &seal["responses"]["200"]["content"]] {
            assert_eq!(content["application/octet-stream"]["schema"]["format"], "binary", "{content}");
        }
    }

    #[test]
    fn parameters_are_not_nullable() {
        let document = document();
        for (path, method, _) in operations(&document) {
            let parameters = document["paths"][&path][&method]["parameters"].to_string();
            assert!(!parameters.contains("\"null\""), "{method} {path}: {parameters}");
        }
    }

    /// Client generators cannot name an inline variant, or extend a union.
    #[test]
    fn object_variants_are_named_and_unions_are_not_extended() {
        let document = document();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        for (name, schema) in schemas {
            for variant in schema["oneOf"].as_array().into_iter().flatten() {
                assert!(variant["type"] != "object" && variant["allOf"].is_null(), "{name}: {variant}");
            }
            for part in schema["allOf"].as_array().into_iter().flatten().filter_map(|part| part["$ref"].as_str()) {
                assert!(document.pointer(&part[1..]).unwrap()["oneOf"].is_null(), "{name} extends {part}");
            }
        }
        for name in ["BatchOperationPut", "BulkRequestRead", "EventKindElected", "EventElected"] {
            assert!(schemas.contains_key(name), "{name}");
        }
    }

    /// Client generators require every `$ref` to resolve.
    #[test]
    fn every_reference_resolves() {
        fn collect_references<'a>(value: &'a Value, refs: &mut Vec<&'a str>) {
            match value {
                Value::Object(fields) => {
                    refs.extend(fields.get("$ref").and_then(Value::as_str));
                    fields.values().for_each(|field| collect_references(field, refs));
                }
                Value::Array(items) => items.iter().for_each(|item| collect_references(item, refs)),
                _ => {}
            }
        }
        let document = document();
        let mut refs = Vec::new();
        collect_references(&document, &mut refs);
        assert!(refs.len() > 20, "{}", refs.len());
        for reference in refs {
            assert!(document.pointer(reference.trim_start_matches('#')).is_some(), "{reference}");
        }
    }
}
