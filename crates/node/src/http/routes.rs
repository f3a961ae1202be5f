//! The route table: path, method, required authentication and handler. Paths and methods come from the handlers'
//! OpenAPI annotations, so the server cannot diverge from its documentation.
//!
//! utoipa turns the annotation of a handler `name` into a type `__path_name`. By default, a route requires the admin
//! token unless it is served on loopback. Functions such as [`public`] and [`signed`] change that requirement.

use actix_web::guard::GuardContext;
use actix_web::http::Method;
use actix_web::http::header::Allow;
use actix_web::middleware::from_fn;
use actix_web::{FromRequest, Handler, HttpRequest, Resource, Responder, Route, web};
use image_cloud_protocol::job::ImageJobKind;
use image_cloud_protocol::kv::route::KV;
use utoipa::openapi::HttpMethod;

use super::authorization::{HttpAccessPolicy, RequiredAuth, SignatureCheckStage};
use super::{
    announcements, backup, blobs, error, image_jobs, inbox, join, kv, kv_bulk, kv_watch, log_tail, mailbox, members,
    metrics, middleware, node_control, openapi, owners, relay, rights, share_links, upgrade, users,
};

/// A handler for one path and method.
pub struct ApiRoute {
    /// The OpenAPI path template, with `{name}` for parameters.
    pub path: String,
    pub method: HttpMethod,
    pub auth: RequiredAuth,
    signature_stage: SignatureCheckStage,
    route: Route,
}

/// Returns all routes. Routes with the same path must be adjacent, because [`register`] groups consecutive entries.
pub fn all() -> Vec<ApiRoute> {
    // The busiest routes come first, because routes are tried in order, and each one with a parameter costs a regular
    // expression match.
    let mut routes =
        vec![user_or_admin(endpoint::<announcements::__path_announcements, _, _>(announcements::announcements))];
    for kind in ImageJobKind::ALL {
        routes.push(user_or_admin(job_endpoint(*kind)));
    }
    routes.extend([
        endpoint::<kv::__path_get, _, _>(kv::get),
        endpoint::<kv::__path_put, _, _>(kv::put),
        endpoint::<kv::__path_delete, _, _>(kv::delete),
        endpoint::<kv::__path_add, _, _>(kv::add),
        endpoint::<kv::__path_list, _, _>(kv::list),
        endpoint::<kv::__path_batch, _, _>(kv::batch),
        endpoint::<kv_bulk::__path_bulk, _, _>(kv_bulk::bulk),
        endpoint::<kv_watch::__path_watch, _, _>(kv_watch::watch),
        public(endpoint::<users::__path_identity, _, _>(users::identity)),
        user_or_admin(endpoint::<users::__path_list, _, _>(users::list)),
        signed(endpoint::<users::__path_register, _, _>(users::register)).verified_by(SignatureCheckStage::Handler),
        signed(endpoint::<users::__path_rotate, _, _>(users::rotate)).verified_by(SignatureCheckStage::Ledger),
        admin_only(endpoint::<users::__path_invite, _, _>(users::invite)),
        admin_only(endpoint::<users::__path_expel, _, _>(users::expel)),
        admin_only(endpoint::<users::__path_reset, _, _>(users::reset)),
        signed(endpoint::<rights::__path_images, _, _>(rights::images)),
        signed(endpoint::<rights::__path_rights, _, _>(rights::rights)).verified_by(SignatureCheckStage::Ledger),
        signed(endpoint::<rights::__path_rights_by_id, _, _>(rights::rights_by_id)),
        signed(endpoint::<rights::__path_look, _, _>(rights::look)),
        signed(endpoint::<owners::__path_state, _, _>(owners::state)),
        signed(endpoint::<owners::__path_raise_fence, _, _>(owners::raise_fence)),
        signed(endpoint::<owners::__path_read_record, _, _>(owners::read_record)),
        signed(endpoint::<owners::__path_write_record, _, _>(owners::write_record)),
        signed(endpoint::<rights::__path_header, _, _>(rights::header)),
        signed(endpoint::<inbox::__path_list, _, _>(inbox::list)),
        signed(endpoint::<inbox::__path_write, _, _>(inbox::write)),
        signed(endpoint::<share_links::__path_list, _, _>(share_links::list)),
        signed(endpoint::<share_links::__path_make, _, _>(share_links::make)),
        signed(endpoint::<share_links::__path_put, _, _>(share_links::put)),
        signed(endpoint::<share_links::__path_close, _, _>(share_links::close)),
        signed(endpoint::<blobs::__path_put, _, _>(blobs::put)),
        signed(endpoint::<blobs::__path_get, _, _>(blobs::get)),
        signed(endpoint::<blobs::__path_lost, _, _>(blobs::lost)),
        read_only(endpoint::<blobs::__path_status, _, _>(blobs::status)),
        signed(endpoint::<relay::__path_connect, _, _>(relay::connect)),
        endpoint::<kv::__path_hash, _, _>(kv::hash),
        read_only(endpoint::<node_control::__path_elections, _, _>(node_control::elections)),
        endpoint::<log_tail::__path_log, _, _>(log_tail::log),
        read_only(endpoint::<members::__path_members, _, _>(members::members)),
        admin_only(endpoint::<members::__path_change, _, _>(members::change)),
        admin_only(endpoint::<join::__path_create_code, _, _>(join::create_code)),
        admin_only(endpoint::<join::__path_revoke_code, _, _>(join::revoke_code)),
        public(endpoint::<join::__path_join, _, _>(join::join)),
        admin_only(endpoint::<backup::__path_backup, _, _>(backup::backup)),
        admin_only(endpoint::<backup::__path_blob, _, _>(backup::blob)),
        admin_only(endpoint::<upgrade::__path_finish, _, _>(upgrade::finish)),
        read_only(endpoint::<node_control::__path_status, _, _>(node_control::status)),
        read_only(endpoint::<node_control::__path_events, _, _>(node_control::events)),
        read_only(endpoint::<node_control::__path_faults, _, _>(node_control::faults)),
        admin_only(endpoint::<node_control::__path_set_faults, _, _>(node_control::set_faults)),
        admin_only(endpoint::<node_control::__path_fail, _, _>(node_control::fail)),
        admin_only(endpoint::<node_control::__path_add_load, _, _>(node_control::add_load)),
        admin_only(endpoint::<node_control::__path_shutdown, _, _>(node_control::shutdown)),
        admin_only(endpoint::<node_control::__path_restart, _, _>(node_control::restart)),
        admin_only(endpoint::<mailbox::__path_exchange, _, _>(mailbox::exchange)),
        public(endpoint::<openapi::__path_document, _, _>(openapi::document)),
        read_only(endpoint::<metrics::__path_metrics, _, _>(metrics::metrics)),
        public(endpoint::<node_control::__path_livez, _, _>(node_control::livez)),
        public(endpoint::<node_control::__path_readyz, _, _>(node_control::readyz)),
    ]);
    routes
}

/// Each of these handlers must also be listed in `openapi.rs`.
fn job_endpoint(kind: ImageJobKind) -> ApiRoute {
    match kind {
        ImageJobKind::Seal => endpoint::<image_jobs::__path_seal, _, _>(image_jobs::seal),
        ImageJobKind::Label => endpoint::<image_jobs::__path_label, _, _>(image_jobs::label),
    }
}

/// Creates a route for `handler`, with the path and method of its OpenAPI annotation `D`.
fn endpoint<D, H, A>(handler: H) -> ApiRoute
where
    D: utoipa::Path,
    H: Handler<A>,
    A: FromRequest + 'static,
    H::Output: Responder + 'static,
{
    let method = D::methods().into_iter().next().unwrap_or(HttpMethod::Get);
    ApiRoute {
        path: D::path(),
        method,
        auth: RequiredAuth::TokenIfRemote,
        signature_stage: SignatureCheckStage::Middleware,
        route: Route::new().to(handler),
    }
}

/// Requires no credentials.
fn public(route: ApiRoute) -> ApiRoute {
    ApiRoute { auth: RequiredAuth::Public, ..route }
}

/// Also accepts the read-only token. Loopback needs no credentials.
fn read_only(route: ApiRoute) -> ApiRoute {
    ApiRoute { auth: RequiredAuth::ReadTokenIfRemote, ..route }
}

/// Requires a user's signature or the admin token, except on loopback.
fn user_or_admin(route: ApiRoute) -> ApiRoute {
    ApiRoute { auth: RequiredAuth::SignatureIfRemote, ..route }
}

/// Requires the admin token, even on loopback.
fn admin_only(route: ApiRoute) -> ApiRoute {
    ApiRoute { auth: RequiredAuth::Token, ..route }
}

/// Requires a user's signature, even on loopback.
fn signed(route: ApiRoute) -> ApiRoute {
    ApiRoute { auth: RequiredAuth::Signature, ..route }
}

impl ApiRoute {
    /// Moves signature checks out of the middleware. With `Handler`, the handler checks everything, because the signer
    /// is not registered yet. With `Ledger`, the timestamp is checked only when the request's log entry is applied.
    fn verified_by(self, signature_stage: SignatureCheckStage) -> ApiRoute {
        ApiRoute { signature_stage, ..self }
    }

    /// Returns the methods of this route. GET implies HEAD, for which actix-web omits the body.
    fn methods(&self) -> Vec<Method> {
        match to_actix_method(&self.method) {
            Method::GET => vec![Method::GET, Method::HEAD],
            other => vec![other],
        }
    }

    fn into_route(self, access: &HttpAccessPolicy) -> Route {
        let methods = self.methods();
        let is_kv_write = self.path.starts_with(KV) && !to_actix_method(&self.method).is_safe();
        let route = self.route.guard(move |context: &GuardContext<'_>| methods.contains(&context.head().method));
        let route = if is_kv_write { route.wrap(from_fn(middleware::shed_writes)) } else { route };
        access.protect(route, self.auth, self.signature_stage)
    }
}

/// Registers all routes and the fallback for unknown paths. An unsupported method is rejected with an `Allow` header.
pub fn register(config: &mut web::ServiceConfig, access: &HttpAccessPolicy) {
    config.default_service(access.protect(
        web::to(error::not_found),
        RequiredAuth::TokenIfRemote,
        SignatureCheckStage::Middleware,
    ));
    for routes in group_by_path(all()) {
        config.service(path_resource(routes, access));
    }
}

/// Groups consecutive routes that have the same path.
fn group_by_path(routes: Vec<ApiRoute>) -> Vec<Vec<ApiRoute>> {
    let mut groups: Vec<Vec<ApiRoute>> = Vec::new();
    for route in routes {
        match groups.last_mut() {
            Some(group) if group[0].path == route.path => group.push(route),
            _ => groups.push(vec![route]),
        }
    }
    groups
}

/// Combines one or more routes with the same path into a resource.
fn path_resource(routes: Vec<ApiRoute>, access: &HttpAccessPolicy) -> Resource {
    let first = &routes[0];
    // The fallback rejects unsupported methods, and requires the same credentials as the path's first route. The
    // exception is an admin-only route: a rejection changes nothing, so on loopback it needs no admin token.
    let fallback_auth = if first.auth == RequiredAuth::Token { RequiredAuth::TokenIfRemote } else { first.auth };
    let allowed = Allow(routes.iter().flat_map(ApiRoute::methods).collect());
    let fallback = access.protect(method_not_allowed(allowed), fallback_auth, SignatureCheckStage::Middleware);

    // Keys of the key-value store may contain slashes, so `{key}` must match across path segments.
    let pattern = first.path.replace("{key}", "{key:.*}");
    let mut resource = web::resource(pattern).default_service(fallback);
    for route in routes {
        resource = resource.route(route.into_route(access));
    }
    resource
}

/// Returns a route that rejects every request and lists the `allowed` methods.
fn method_not_allowed(allowed: Allow) -> Route {
    web::to(move |request: HttpRequest| {
        let allowed = allowed.clone();
        async { error::method_not_allowed(request).await.customize().insert_header(allowed) }
    })
}

fn to_actix_method(method: &HttpMethod) -> Method {
    match method {
        HttpMethod::Get => Method::GET,
        HttpMethod::Post => Method::POST,
        HttpMethod::Put => Method::PUT,
        HttpMethod::Delete => Method::DELETE,
        HttpMethod::Options => Method::OPTIONS,
        HttpMethod::Head => Method::HEAD,
        HttpMethod::Patch => Method::PATCH,
        HttpMethod::Trace => Method::TRACE,
    }
}
