//! The metrics of what must be renewed in time: backups and certificates.

use std::fmt;

use flocker_backup::diagnosis;
use flocker_base::sync::locked;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::gauge::ConstGauge;

use super::metrics::{Labelled, family};
use crate::agent::features::Features;
use crate::api::BackupRepository;

#[derive(Debug)]
pub(super) struct ExpiryMetrics([(&'static str, &'static str, Vec<Labelled<u64>>); 4]);

impl ExpiryMetrics {
    pub(super) fn of(cx: &Features) -> Self {
        let status = diagnosis::status(&cx.map_view(), cx.clock.wall());
        let backups = |value: fn(&BackupRepository) -> Option<u64>| {
            let name = |row: &BackupRepository| {
                row.volume.as_ref().map_or("(definitions)", |name| name.as_str()).to_owned()
            };
            let rows = status.repositories.iter().filter(|_| status.enabled);
            rows.filter_map(|row| Some((vec![("volume", name(row))], value(row)?))).collect()
        };
        let acme = locked(&cx.routing.ingress.acme);
        let ends = acme.hosts().filter_map(|(host, issued)| {
            Some((vec![("host", host.clone())], issued?.not_after.as_millis() / 1000))
        });
        Self([
            (
                "flocker_backup_age_seconds",
                "Age of the last complete backup",
                backups(|row| Some(row.age_ms? / 1000)),
            ),
            (
                "flocker_backup_overdue",
                "Whether that is over two periods and an hour",
                backups(|row| Some(row.overdue.into())),
            ),
            (
                "flocker_backup_failing",
                "Whether the last backup, check or pruning failed",
                backups(|row| Some((row.error.is_some() || row.check_error.is_some()).into())),
            ),
            (
                "flocker_certificate_expiry_timestamp_seconds",
                "When the ACME certificate expires",
                ends.collect(),
            ),
        ])
    }
}

impl Collector for ExpiryMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, help, values)| {
            family(
                &mut encoder,
                name,
                help,
                values.iter().map(|(labels, value)| (labels, ConstGauge::new(*value))),
            )
        })
    }
}
