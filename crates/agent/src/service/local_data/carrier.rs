//! Takes the writable layers of a volume's services along when the volume changes its master. The layers stay on
//! this node too, so a move that is undone finds them.

use std::collections::BTreeMap;

use flocker_api::ApiError;
use flocker_base::{ServiceId, StoreId, VolumeId};
use flocker_engine::layer::Layer;
use flocker_gossip::model::ServiceSpec;
use futures_util::future::join_all;

use super::transfer::{self, LayerError, Outgoing, Purpose};
use crate::context::Context;

/// The layers on their way to one node.
pub struct Carrier {
    volume: VolumeId,
    to: StoreId,
    /// Whether a layer beyond [`transfer::LIMIT`] is an error, and is not tried.
    is_limited: bool,
    services: BTreeMap<ServiceId, Carried>,
}

struct Carried {
    layer: Layer,
    /// `None` if the target cannot take a layer, and this one has no data yet.
    copy: Option<Outgoing>,
}

impl Carrier {
    /// For a move that can be refused.
    pub const fn new(volume: VolumeId, to: StoreId) -> Self {
        Self { volume, to, is_limited: true, services: BTreeMap::new() }
    }

    /// For a node that loses the volume in any case.
    pub const fn unlimited(volume: VolumeId, to: StoreId) -> Self {
        Self { volume, to, is_limited: false, services: BTreeMap::new() }
    }

    /// Copies what it can while the services run. It may be repeated.
    pub async fn pre_copy(&mut self, cx: &Context) -> Result<(), ApiError> {
        for service in cx.services_of(self.volume) {
            let copied = Box::pin(self.pre_copy_one(cx, &service)).await;
            copied.map_err(|error| error.of_service(&service.name))?;
        }
        Ok(())
    }

    async fn pre_copy_one(
        &mut self,
        cx: &Context,
        service: &ServiceSpec,
    ) -> Result<(), LayerError> {
        let before = self.services.remove(&service.id);
        let Some(layer) = current(cx, service).await? else { return Ok(()) };
        let survey = if self.is_limited {
            transfer::admit(cx, service.id, &layer).await?
        } else {
            Some(transfer::survey(&layer).await?)
        };
        let Some(survey) = survey else { return Ok(()) };
        // An update may have replaced the container.
        let open = before.filter(|before| before.layer.is_same(&layer)).and_then(|it| it.copy);
        let open = match open {
            Some(copy) => Ok(copy),
            None => {
                Outgoing::open(cx, self.to, service, (&layer, survey.size), Purpose::Start).await
            }
        };
        let copy = match open {
            Ok(mut copy) => copy.pre_copy(cx, survey.size).await.map(|()| Some(copy))?,
            Err(error) if survey.has_data => return Err(error),
            Err(_) => None,
        };
        self.services.insert(service.id, Carried { layer, copy });
        Ok(())
    }

    /// Completes the copies. The services must have stopped, and none may have started since [`Self::pre_copy`].
    pub async fn finish(&mut self, cx: &Context) -> Result<(), ApiError> {
        let to = self.to;
        let each = cx.services_of(self.volume).into_iter().filter_map(|service| {
            let carried = self.services.remove(&service.id)?;
            Some(Box::pin(async move {
                let finished = carried.finish(cx, &service, to).await;
                finished.map_err(|error| error.of_service(&service.name))
            }))
        });
        join_all(each.collect::<Vec<_>>()).await.into_iter().collect()
    }
}

impl Carried {
    async fn finish(
        self,
        cx: &Context,
        service: &ServiceSpec,
        to: StoreId,
    ) -> Result<(), LayerError> {
        if let Some(copy) = self.copy {
            return copy.finish(cx).await;
        }
        let survey = transfer::survey(&self.layer).await?;
        if !survey.has_data {
            return Ok(());
        }
        let copy = Outgoing::open(cx, to, service, (&self.layer, survey.size), Purpose::Start);
        copy.await?.finish(cx).await
    }
}

/// The layer that the service runs on, or would start on.
async fn current(cx: &Context, service: &ServiceSpec) -> Result<Option<Layer>, LayerError> {
    let layers = transfer::list(cx, service).await?;
    Ok(layers.into_iter().max_by_key(|layer| layer.instance.is_some()))
}

/// Whether a volume's services have enough outside it for the copy to take time.
pub async fn has_large_layer(cx: &Context, volume: VolumeId) -> bool {
    for service in cx.services_of(volume) {
        if let Ok(Some(layer)) = current(cx, &service).await
            && transfer::survey(&layer).await.is_ok_and(|it| it.size.exceeds(transfer::SMALL))
        {
            return true;
        }
    }
    false
}

/// Refuses the move of a volume whose services have too much outside it.
pub async fn check(cx: &Context, volume: VolumeId) -> Result<(), ApiError> {
    for service in cx.services_of(volume) {
        check_service(cx, &service).await?;
    }
    Ok(())
}

pub(super) async fn check_service(cx: &Context, service: &ServiceSpec) -> Result<(), ApiError> {
    let admitted = async {
        let Some(layer) = current(cx, service).await? else { return Ok(None) };
        transfer::admit(cx, service.id, &layer).await
    };
    admitted.await.map(drop).map_err(|error| error.of_service(&service.name))
}
