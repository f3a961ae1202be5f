//! The OpenAPI 3.1 document, generated from the handlers and their types.

use std::sync::LazyLock;

use actix_web::http::header::{CACHE_CONTROL, ETag, EntityTag, Header as _, IfNoneMatch};
use actix_web::{HttpRequest, HttpResponse};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::kv::WatchEvent;
use image_cloud_base::protocol::problem::Problem;
use utoipa::openapi::OpenApi as Description;
use utoipa::openapi::security::{ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::{Modify, OpenApi};

use super::openapi_errors::CommonErrors;
use super::{
    backup, blobs, bulk, images, inbox, kv, log_tail, members, metrics, node, relay, rights, share_links, upgrade,
    users, watch,
};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Image Cloud",
        description = "A cluster that locks images to the people you name, with a replicated key-value store. Every node answers; what \
                       only the leader can do is handed on to it, and `x-leader` names it. HEAD works wherever GET does. Refusals are problems (RFC 9457) \
                       with a `code` that programs may rely on, and `Retry-After` where another attempt is worth while."
    ),
    paths(
        kv::list, kv::batch, kv::get, kv::put, kv::delete, kv::add, bulk::bulk, kv::hash, watch::watch,
        images::seal, images::label, node::announcements,
        users::identity, users::list, users::register, users::rotate, users::invite, users::expel, users::reset,
        rights::rights, rights::look, rights::images, rights::header,
        inbox::list, inbox::write, share_links::list, share_links::make, share_links::close, blobs::put, blobs::get, relay::joint,
        log_tail::log, members::members, members::change, backup::backup, upgrade::finish,
        node::elections, node::status, node::events, node::faults, node::set_faults, node::fail,
        node::shutdown, node::restart, document, metrics::metrics, node::livez, node::readyz,
    ),
    components(schemas(Problem, WatchEvent)),
    security((), ("admin_token" = [])),
    tags(
        (name = "kv", description = "The key-value store"),
        (name = "images", description = "Locking and labelling"),
        (name = "users", description = "Users and their keys"),
        (name = "letters", description = "Requests for views and offers of pictures, from user to user"),
        (name = "cluster", description = "The cluster as the log knows it"),
        (name = "node", description = "One node's own affairs"),
        (name = "health", description = "For whoever restarts and routes"),
    ),
    modifiers(&SecuritySchemes),
)]
struct ApiDoc;

struct SecuritySchemes;

impl Modify for SecuritySchemes {
    fn modify(&self, spec: &mut Description) {
        let scheme = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).description(Some(
            "The admin token of the cluster. Calls that administer need it everywhere; off loopback every call does, but for those \
             that say that they need nothing.",
        ));
        let signature = ApiKey::Header(ApiKeyValue::with_description(
            "authorization",
            "`Image-Cloud user=…,key=…,time=…,body=…,signature=…`: an Ed25519 signature over cluster id, user id, key id, method, path with \
             query, BLAKE3-256 of the body, time and request id; docs/http-api.md has the exact text.",
        ));
        let components = spec.components.get_or_insert_default();
        components.add_security_scheme("signature", SecurityScheme::ApiKey(signature));
        components.add_security_scheme("admin_token", SecurityScheme::Http(scheme.build()));
    }
}

/// Returns the OpenAPI document as pretty-printed JSON.
pub fn openapi_json() -> String {
    ApiDoc::openapi().to_pretty_json().expect("a document of strings and numbers can be written as JSON")
}

struct RenderedDocument {
    json: String,
    etag: EntityTag,
}

static RENDERED: LazyLock<RenderedDocument> = LazyLock::new(|| {
    let json = openapi_json();
    let etag = EntityTag::new_strong(blake3::hash(json.as_bytes()).to_hex()[..32].to_owned());
    RenderedDocument { json, etag }
});

/// Get this OpenAPI document
#[utoipa::path(get, path = route::OPENAPI, operation_id = "openapi", tag = "node", security(()),
    params(("if-none-match" = Option<String>, Header, description = "The `etag` of a copy, or several; `*` for any")),
    responses(
        (status = 200, description = "OpenAPI 3.1", body = Object, content_type = "application/json", headers(
            ("etag" = String, description = "Changes with the document"),
            ("cache-control" = String, description = "It may be kept for an hour"),
        )),
        (status = 304, description = "It is the one that `if-none-match` names"),
        CommonErrors,
    ))]
pub async fn document(request: HttpRequest) -> HttpResponse {
    let RenderedDocument { json, etag } = &*RENDERED;
    let is_cached = match IfNoneMatch::parse(&request) {
        Ok(IfNoneMatch::Any) => true,
        Ok(IfNoneMatch::Items(etags)) => etags.iter().any(|etags| etags.weak_eq(etag)),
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
