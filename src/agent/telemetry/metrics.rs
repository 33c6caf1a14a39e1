//! The Prometheus endpoint: requests by route, held requests, replication lag and the status. It has
//! no authentication and exposes the names of services, volumes and nodes.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flocker_agent::context::Context;
use flocker_base::sync::locked;
use flocker_proxy::RouteStats;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::exemplar::Exemplar;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::status_metrics::{StatusCache, StatusSource};
use crate::agent::features::Features;

/// The form of the text: OpenMetrics.
const FORM: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Readers at a time; more wait to be accepted.
const MAX_READERS: usize = 8;
/// The longest that one may take to ask, and for all of its connection.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Answers `GET /metrics` there until told to stop.
pub(super) async fn run(
    cx: Arc<Features>,
    address: SocketAddr,
    status: StatusSource,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("cannot serve metrics on {address}"))?;
    let state = (cx, Arc::new(StatusCache::new(status)));
    let router = Router::new().route("/metrics", get(answer)).with_state(state);
    let (readers, mut reading) = (Arc::new(Semaphore::new(MAX_READERS)), JoinSet::new());
    loop {
        let slot = Arc::clone(&readers)
            .acquire_owned()
            .await
            .context("the metrics connection limiter was closed")?;
        let accepted = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            accepted = listener.accept() => accepted.context("cannot accept a metrics connection")?,
        };
        while reading.try_join_next().is_some() {}
        let router = router.clone();
        reading.spawn(async move {
            let _slot = slot;
            if tokio::time::timeout(CONNECTION_TIMEOUT, read(accepted.0, router)).await.is_err() {
                tracing::debug!(from = %accepted.1, "a metrics client timed out");
            }
        });
    }
}

async fn read(stream: TcpStream, router: Router) {
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "a metrics client disconnected");
    }
}

async fn answer(State((cx, status)): State<(Arc<Features>, Arc<StatusCache>)>) -> Response {
    let status = status.metrics(&cx).await;
    let mut text = String::new();
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Figures::of(&cx)));
    registry.register_collector(Box::new(status));
    registry.register_collector(Box::new(super::expiry_metrics::ExpiryMetrics::of(&cx)));
    match text::encode(&mut text, &registry) {
        Ok(()) => ([(CONTENT_TYPE, FORM)], text).into_response(),
        Err(error) => {
            tracing::error!(%error, "cannot encode the metrics");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

/// Single requests are not pointed out.
const NO_EXEMPLARS: Option<&HashMap<usize, Exemplar<NoLabelSet, f64>>> = None;

/// Names of what a figure is of, and the figure.
pub(super) type Labelled<T> = (Vec<(&'static str, String)>, T);

/// All figures at one moment.
#[derive(Debug, Default)]
struct Figures {
    routes: Vec<Labelled<RouteStats>>,
    held: Vec<Labelled<u64>>,
    in_flight: Vec<Labelled<u64>>,
    carried: Vec<Labelled<u64>>,
    lost: Vec<Labelled<u64>>,
    spliced: Vec<Labelled<u64>>,
    /// All that were ended, and those that were cut.
    ended: Vec<Labelled<[u64; 2]>>,
    lags: Vec<Labelled<f64>>,
    leases: u64,
    services: u64,
    nodes: u64,
}

impl Figures {
    fn of(cx: &Context) -> Self {
        let view = cx.map_view();
        let routes = cx.proxy.route_stats().into_iter();
        let routes =
            routes.map(|(route, service, it)| (vec![("route", route), ("service", service)], it));
        let count = |count: usize| u64::try_from(count).unwrap_or(u64::MAX);
        let (mut held, mut in_flight, mut carried) = (Vec::new(), Vec::new(), Vec::new());
        let (mut lost, mut ended) = (Vec::new(), Vec::new());
        let mut spliced = Vec::new();
        for service in view.services().map(|it| &it.spec) {
            let (stats, name) =
                (cx.proxy.stats(service.id), vec![("service", service.name.to_string())]);
            held.push((name.clone(), count(stats.held)));
            carried.push((name.clone(), count(cx.proxy.sessions_carried(service.id))));
            lost.push((name.clone(), count(cx.proxy.sessions_lost(service.id))));
            spliced.push((name.clone(), count(cx.proxy.sessions_spliced(service.id))));
            ended.push((name.clone(), cx.proxy.connections_ended(service.id).map(count)));
            in_flight.push((name, count(stats.in_flight + stats.tunnels)));
        }
        let (progress, now) = (Arc::clone(&cx.replicator.progress().borrow()), cx.now());
        let mut lags = Vec::new();
        let led = view.volumes().map(|it| &it.spec).filter(|it| cx.holds(it.id).is_some());
        let led: Vec<_> = led.collect();
        for volume in &led {
            let Some(progress) = progress.get(&volume.id) else { continue };
            for (store, replica) in &progress.replicas {
                let names =
                    [("volume", volume.name.to_string()), ("node", cx.name_of(*store).to_string())];
                let lag = progress.lag(replica, now);
                lags.extend(lag.map(|lag| (names.to_vec(), lag.as_secs_f64())));
            }
        }
        Self {
            routes: routes.collect(),
            held,
            in_flight,
            carried,
            lost,
            spliced,
            ended,
            lags,
            leases: count(led.len()),
            services: count(locked(&cx.services.instances).len()),
            nodes: count(super::alive(&cx.members.borrow()).len()),
        }
    }
}

impl Collector for Figures {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let requests =
            self.routes.iter().map(|(names, it)| (names, ConstCounter::new(it.requests)));
        family(&mut encoder, "flocker_requests", "Client requests or connections", requests)?;
        let failed = self.routes.iter().map(|(names, it)| (names, ConstCounter::new(it.failed)));
        family(
            &mut encoder,
            "flocker_requests_failed",
            "Responses with status 500 or higher",
            failed,
        )?;
        histogram(&mut encoder, &self.routes)?;
        let held = self.held.iter().map(|(names, count)| (names, ConstGauge::new(*count)));
        family(&mut encoder, "flocker_requests_held", "Requests waiting for their service", held)?;
        let open = self.in_flight.iter().map(|(names, count)| (names, ConstGauge::new(*count)));
        family(&mut encoder, "flocker_requests_in_flight", "Requests and tunnels in flight", open)?;
        let carried = self.carried.iter().map(|(names, count)| (names, ConstCounter::new(*count)));
        let help = "Client connections kept open when the service stopped here";
        family(&mut encoder, "flocker_sessions_carried", help, carried)?;
        let lost = self.lost.iter().map(|(names, count)| (names, ConstCounter::new(*count)));
        let help = "Database sessions of this node's clients that were kept open and had to be closed later";
        family(&mut encoder, "flocker_sessions_lost", help, lost)?;
        let spliced = self.spliced.iter().map(|(names, count)| (names, ConstCounter::new(*count)));
        let help = "Times that the kernel has begun to carry a database session";
        family(&mut encoder, "flocker_sessions_spliced", help, spliced)?;
        for (at, name, help) in [
            (
                0,
                "flocker_connections_ended",
                "Connections and responses ended when the service stopped here",
            ),
            (
                1,
                "flocker_connections_cut",
                "Connections and responses ended with work in progress when the service stopped here",
            ),
        ] {
            let ended = self.ended.iter().map(|(names, it)| (names, ConstCounter::new(it[at])));
            family(&mut encoder, name, help, ended)?;
        }
        let lags = self.lags.iter().map(|(names, lag)| (names, ConstGauge::new(*lag)));
        let help = "Replication lag of each replica of a volume whose master is this node";
        family(&mut encoder, "flocker_copy_lag_seconds", help, lags)?;
        for (name, help, count) in [
            ("flocker_leases", "Volumes whose master is this node", self.leases),
            ("flocker_services", "Services with volumes running on this node", self.services),
            ("flocker_nodes_live", "Nodes that this node considers live", self.nodes),
        ] {
            let gauge = ConstGauge::new(count);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

/// Figures of one name, each of something else.
pub(super) fn family<'a, M: EncodeMetric>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    figures: impl Iterator<Item = (&'a Vec<(&'static str, String)>, M)>,
) -> fmt::Result {
    let mut figures = figures.peekable();
    let Some((_, first)) = figures.peek() else { return Ok(()) };
    let mut family = encoder.encode_descriptor(name, help, None, first.metric_type())?;
    for (names, figure) in figures {
        figure.encode(family.encode_family(names)?)?;
    }
    Ok(())
}

fn histogram(encoder: &mut DescriptorEncoder<'_>, routes: &[Labelled<RouteStats>]) -> fmt::Result {
    // Of connections it's not known when they are answered.
    let mut asked =
        routes.iter().filter(|(_, it)| it.spans.iter().any(|(_, count)| *count > 0)).peekable();
    if asked.peek().is_none() {
        return Ok(());
    }
    let (name, help) = ("flocker_answer_seconds", "Time until the first byte of the response");
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
    for (names, stats) in asked {
        let end = |end: &Option<Duration>| end.map_or(f64::INFINITY, |end| end.as_secs_f64());
        let spans: Vec<_> = stats.spans.iter().map(|(upto, count)| (end(upto), *count)).collect();
        let count = spans.iter().map(|(_, count)| count).sum();
        family.encode_family(names)?.encode_histogram(
            stats.waited.as_secs_f64(),
            count,
            &spans,
            NO_EXEMPLARS,
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_is_as_its_readers_take_it() {
        let spans = vec![(Some(Duration::from_millis(5)), 2), (None, 1)];
        let stats = RouteStats { requests: 3, failed: 1, waited: Duration::from_secs(2), spans };
        let names = vec![("route", "http://a\"b".to_owned()), ("service", "shop".to_owned())];
        let figures = Figures { routes: vec![(names, stats)], nodes: 3, ..Figures::default() };
        let mut registry = Registry::default();
        registry.register_collector(Box::new(figures));
        let mut text = String::new();
        text::encode(&mut text, &registry).expect("it is written");
        for line in [
            "# TYPE flocker_requests counter",
            "flocker_requests_total{route=\"http://a\\\"b\",service=\"shop\"} 3",
            "flocker_requests_failed_total{route=\"http://a\\\"b\",service=\"shop\"} 1",
            "flocker_answer_seconds_sum{route=\"http://a\\\"b\",service=\"shop\"} 2.0",
            "flocker_answer_seconds_bucket{le=\"0.005\",route=\"http://a\\\"b\",service=\"shop\"} 2",
            "flocker_answer_seconds_bucket{le=\"+Inf\",route=\"http://a\\\"b\",service=\"shop\"} 3",
            "flocker_nodes_live 3",
            "# EOF",
        ] {
            assert!(text.lines().any(|it| it == line), "'{line}' is not in\n{text}");
        }
    }
}
