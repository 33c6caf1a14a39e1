//! The calls about one service, the plan of a deployment, and the connections that become streams. These end
//! with the server, for nobody ends them else.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use hyper_util::rt::TokioIo;

use super::{Envelopeless, Server, Shared, Told, answer, line, shows_values};
use crate::attach::{AttachRequest, PROTOCOL};
use crate::dns::DnsRequest;
use crate::error::{ApiError, ErrorCode};
use crate::https::{HttpsAccount, HttpsRequest};
use crate::maintenance::MaintenanceRequest;
use crate::private::Hide as _;
use crate::requests::{DeployRequest, MoveRequest};
use crate::revisions::RollbackRequest;
use crate::routes::RouteRequest;
use crate::secrets::SecretRequest;
use crate::services::{ServiceEvent, ServiceReply, ServiceRequest};

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/v1/plan", post(plan))
        .route("/v1/services", post(service))
        .route("/v1/revisions", post(revisions))
        .route("/v1/rollbacks", post(rollback))
        .route("/v1/attach", post(attach))
        .route("/v1/sessions", post(session))
        .route("/v1/secrets", post(secret))
        .route("/v1/https", post(https))
        .route("/v1/https/account", post(https_account))
        .route("/v1/dns", post(dns))
        .route("/v1/maintenance", post(maintenance))
        .route("/v1/network", get(network).post(set_range))
        .route("/v1/network/trust", post(trust_network))
        .route("/v1/replacements", post(replace))
        .route("/v1/routes", post(route))
        .route("/v1/forecasts", post(forecast))
}

async fn https(State(server): Shared, request: Request) -> Response {
    let body: HttpsRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.https(body).await }).await)
}

async fn https_account(State(server): Shared, request: Request) -> Response {
    let body: HttpsAccount = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.https_account(body).await }).await)
}

async fn dns(State(server): Shared, request: Request) -> Response {
    let body: DnsRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.dns(body).await }).await)
}

async fn maintenance(State(server): Shared, request: Request) -> Response {
    let body: MaintenanceRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.maintenance(body).await }).await)
}

async fn network(State(server): Shared) -> Response {
    answer(server.within_deadline(server.operations.network(None)).await)
}

async fn set_range(State(server): Shared, request: Request) -> Response {
    match server.body(request).await {
        Ok(body) => answer(server.within_deadline(server.operations.network(Some(body))).await),
        Err(error) => answer::<Envelopeless>(Err(error)),
    }
}

async fn trust_network(State(server): Shared, request: Request) -> Response {
    match server.body(request).await {
        Ok(body) => answer(server.within_deadline(server.operations.trust_network(body)).await),
        Err(error) => answer::<Envelopeless>(Err(error)),
    }
}

async fn replace(State(server): Shared, request: Request) -> Response {
    let operations = Arc::clone(&server.operations);
    match server.body(request).await {
        Ok(body) => answer(server.to_the_end(async move { operations.replace(body).await }).await),
        Err(error) => answer::<Envelopeless>(Err(error)),
    }
}

async fn plan(State(server): Shared, request: Request) -> Response {
    let shows_values = shows_values(&request);
    let body: DeployRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let plan = server.within_deadline(server.operations.plan(body.deployment)).await;
    answer(plan.map(|plan| plan.hidden_unless(shows_values)))
}

async fn secret(State(server): Shared, request: Request) -> Response {
    let body: SecretRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.secret(body).await }).await)
}

async fn forecast(State(server): Shared, request: Request) -> Response {
    let body: MoveRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    answer(server.within_deadline(server.operations.preview_move(body)).await)
}

async fn route(State(server): Shared, request: Request) -> Response {
    let body: RouteRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.route(body).await }).await)
}

async fn service(State(server): Shared, request: Request) -> Response {
    let shows_values = shows_values(&request);
    let body: ServiceRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    let work = move |progress| async move {
        operations.service(body, progress).await.map(|reply| reply.hidden_unless(shows_values))
    };
    server
        .told(work, |told| match told {
            Told::Step(step) => line(ServiceEvent::Step(step)),
            Told::Ended(ended) => line(ended.map_or_else(ServiceEvent::Failed, ServiceEvent::Done)),
        })
        .await
}

async fn revisions(State(server): Shared, request: Request) -> Response {
    let shows_values = shows_values(&request);
    match server.body(request).await {
        Ok(body) => {
            let list = server.within_deadline(server.operations.revisions(body)).await;
            answer(list.map(|list| list.hidden_unless(shows_values)))
        }
        Err(error) => answer::<Envelopeless>(Err(error)),
    }
}

async fn rollback(State(server): Shared, request: Request) -> Response {
    let body: RollbackRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    let work = move |progress| async move {
        operations.rollback(body, progress).await.map(ServiceReply::Changed)
    };
    server
        .told(work, |told| match told {
            Told::Step(step) => line(ServiceEvent::Step(step)),
            Told::Ended(ended) => line(ended.map_or_else(ServiceEvent::Failed, ServiceEvent::Done)),
        })
        .await
}

async fn attach(State(server): Shared, request: Request) -> Response {
    upgrade(&server, request, true).await
}

/// A session's request is its first frame.
async fn session(State(server): Shared, request: Request) -> Response {
    upgrade(&server, request, false).await
}

async fn upgrade(server: &Arc<Server>, mut request: Request, has_body: bool) -> Response {
    let asked = request.headers().get(header::UPGRADE).is_some_and(|it| it == PROTOCOL);
    let upgrade = hyper::upgrade::on(&mut request);
    let body: Result<Option<AttachRequest>, ApiError> =
        if has_body { server.body(request).await.map(Some) } else { Ok(None) };
    let slot = Arc::clone(&server.attached).try_acquire_owned();
    let (body, slot) = match (body, slot) {
        (Ok(body), Ok(slot)) if asked => (body, slot),
        (Err(error), _) => return answer::<Envelopeless>(Err(error)),
        (Ok(_), Err(_)) => {
            let most = server.config.max_attached;
            let text = format!("this agent is at its limit of {most} log and exec sessions");
            let error = ApiError::new(ErrorCode::Busy, text).hint("close one, or use another node");
            return answer::<Envelopeless>(Err(error));
        }
        (Ok(_), Ok(_)) => {
            let text = format!("this request requires an upgrade to {PROTOCOL}");
            return answer::<Envelopeless>(Err(ApiError::new(ErrorCode::Usage, text)));
        }
    };
    let (operations, stop) = (Arc::clone(&server.operations), server.stopping.clone());
    server.running.spawn(crate::call::inherit(async move {
        let _slot = slot;
        let attached = async {
            match (upgrade.await.map(TokioIo::new), body) {
                (Ok(stream), Some(body)) => operations.attach(body, Box::new(stream)).await,
                (Ok(stream), None) => operations.session(Box::new(stream)).await,
                (Err(error), _) => tracing::debug!(%error, "API connection upgrade failed"),
            }
        };
        stop.run_until_cancelled(attached).await;
    }));
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, PROTOCOL)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
