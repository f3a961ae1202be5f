//! The route table: path, method, required authentication and handler. Paths and methods come from the handlers'
//! OpenAPI annotations, so the server cannot diverge from its documentation.

use std::iter;

use actix_web::guard::GuardContext;
use actix_web::http::Method;
use actix_web::http::header::Allow;
use actix_web::middleware::from_fn;
use actix_web::{FromRequest, Handler, HttpRequest, Responder, Route, web};
use image_cloud_base::protocol::kv::route::KV;
use utoipa::openapi::HttpMethod;

use super::authorization::{Access, Needs, Verifier};
use super::{
    backup, blobs, bulk, error, images, inbox, kv, log_tail, members, metrics, middleware, node, openapi, relay,
    rights, share_links, upgrade, users, watch,
};

/// A handler for one path and method.
pub struct ApiRoute {
    /// The OpenAPI path template, with `{name}` for parameters.
    pub path: String,
    pub method: HttpMethod,
    pub needs: Needs,
    verifier: Verifier,
    route: Route,
}

/// Returns all routes. Routes with the same path must be adjacent, because [`register`] groups consecutive entries.
pub fn all() -> Vec<ApiRoute> {
    vec![
        on::<kv::__path_get, _, _>(kv::get),
        on::<kv::__path_put, _, _>(kv::put),
        on::<kv::__path_delete, _, _>(kv::delete),
        on::<kv::__path_add, _, _>(kv::add),
        on::<kv::__path_list, _, _>(kv::list),
        on::<kv::__path_batch, _, _>(kv::batch),
        on::<bulk::__path_bulk, _, _>(bulk::bulk),
        on::<watch::__path_watch, _, _>(watch::watch),
        for_users(on::<node::__path_announcements, _, _>(node::announcements)),
        public(on::<users::__path_identity, _, _>(users::identity)),
        for_users(on::<users::__path_list, _, _>(users::list)),
        signed(on::<users::__path_register, _, _>(users::register)).verified_by(Verifier::Handler),
        signed(on::<users::__path_rotate, _, _>(users::rotate)).verified_by(Verifier::Ledger),
        administrative(on::<users::__path_invite, _, _>(users::invite)),
        administrative(on::<users::__path_expel, _, _>(users::expel)),
        administrative(on::<users::__path_reset, _, _>(users::reset)),
        signed(on::<rights::__path_images, _, _>(rights::images)),
        signed(on::<rights::__path_rights, _, _>(rights::rights)).verified_by(Verifier::Ledger),
        signed(on::<rights::__path_look, _, _>(rights::look)),
        signed(on::<rights::__path_header, _, _>(rights::header)),
        signed(on::<inbox::__path_list, _, _>(inbox::list)),
        signed(on::<inbox::__path_write, _, _>(inbox::write)),
        signed(on::<share_links::__path_list, _, _>(share_links::list)),
        signed(on::<share_links::__path_make, _, _>(share_links::make)),
        signed(on::<share_links::__path_close, _, _>(share_links::close)),
        signed(on::<blobs::__path_put, _, _>(blobs::put)),
        signed(on::<blobs::__path_get, _, _>(blobs::get)),
        signed(on::<relay::__path_joint, _, _>(relay::joint)),
        for_users(on::<images::__path_seal, _, _>(images::seal)),
        for_users(on::<images::__path_label, _, _>(images::label)),
        on::<kv::__path_hash, _, _>(kv::hash),
        looking(on::<node::__path_elections, _, _>(node::elections)),
        on::<log_tail::__path_log, _, _>(log_tail::log),
        looking(on::<members::__path_members, _, _>(members::members)),
        administrative(on::<members::__path_change, _, _>(members::change)),
        administrative(on::<backup::__path_backup, _, _>(backup::backup)),
        administrative(on::<upgrade::__path_finish, _, _>(upgrade::finish)),
        looking(on::<node::__path_status, _, _>(node::status)),
        looking(on::<node::__path_events, _, _>(node::events)),
        looking(on::<node::__path_faults, _, _>(node::faults)),
        administrative(on::<node::__path_set_faults, _, _>(node::set_faults)),
        administrative(on::<node::__path_fail, _, _>(node::fail)),
        administrative(on::<node::__path_shutdown, _, _>(node::shutdown)),
        administrative(on::<node::__path_restart, _, _>(node::restart)),
        public(on::<openapi::__path_document, _, _>(openapi::document)),
        looking(on::<metrics::__path_metrics, _, _>(metrics::metrics)),
        public(on::<node::__path_livez, _, _>(node::livez)),
        public(on::<node::__path_readyz, _, _>(node::readyz)),
    ]
}

/// Creates a route for `handler`, with the path and method of its OpenAPI annotation `D`.
fn on<D, H, A>(handler: H) -> ApiRoute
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
        needs: Needs::TokenElsewhere,
        verifier: Verifier::Middleware,
        route: Route::new().to(handler),
    }
}

fn public(served: ApiRoute) -> ApiRoute {
    ApiRoute { needs: Needs::Nothing, ..served }
}

fn looking(served: ApiRoute) -> ApiRoute {
    ApiRoute { needs: Needs::LookElsewhere, ..served }
}

fn for_users(served: ApiRoute) -> ApiRoute {
    ApiRoute { needs: Needs::SignatureElsewhere, ..served }
}

fn administrative(served: ApiRoute) -> ApiRoute {
    ApiRoute { needs: Needs::Token, ..served }
}

fn signed(served: ApiRoute) -> ApiRoute {
    ApiRoute { needs: Needs::Signature, ..served }
}

impl ApiRoute {
    fn verified_by(self, verifier: Verifier) -> ApiRoute {
        ApiRoute { verifier, ..self }
    }

    /// Returns the methods of this route. GET implies HEAD, for which actix-web omits the body.
    fn methods(&self) -> Vec<Method> {
        match in_actix(&self.method) {
            Method::GET => vec![Method::GET, Method::HEAD],
            other => vec![other],
        }
    }

    fn into_route(self, access: &Access) -> Route {
        let methods = self.methods();
        let is_kv_write = self.path.starts_with(KV) && !in_actix(&self.method).is_safe();
        let route = self.route.guard(move |context: &GuardContext<'_>| methods.contains(&context.head().method));
        let route = if is_kv_write { route.wrap(from_fn(middleware::shed_writes)) } else { route };
        access.protect(route, self.needs, self.verifier)
    }
}

/// Registers all routes and the fallback for unknown paths. An unsupported method is rejected with an `Allow` header.
pub fn register(config: &mut web::ServiceConfig, access: &Access) {
    config.default_service(access.protect(web::to(error::no_such_route), Needs::TokenElsewhere, Verifier::Middleware));
    let mut routes = all().into_iter().peekable();
    while let Some(first) = routes.next() {
        let path = first.path.clone();
        // The method-not-allowed fallback is not an admin action.
        let needs = if first.needs == Needs::Token { Needs::TokenElsewhere } else { first.needs };
        let others = iter::from_fn(|| routes.next_if(|next| next.path == path));
        let of_path: Vec<ApiRoute> = iter::once(first).chain(others).collect();
        let allowed = Allow(of_path.iter().flat_map(ApiRoute::methods).collect());
        let refuse = move |request: HttpRequest| {
            let allowed = allowed.clone();
            async { error::no_such_method(request).await.customize().insert_header(allowed) }
        };
        let refuse = access.protect(web::to(refuse), needs, Verifier::Middleware);
        // Keys may contain slashes.
        let resource = web::resource(path.replace("{key}", "{key:.*}")).default_service(refuse);
        config
            .service(of_path.into_iter().fold(resource, |resource, served| resource.route(served.into_route(access))));
    }
}

fn in_actix(method: &HttpMethod) -> Method {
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
