//! Requests missing objects for code that reads lower directories directly, and so passes no gate.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::IndexedLayer;
use crate::embedded::storage::event_sender::{EventSender, REPEAT_INTERVAL, poll_interval};
use crate::embedded::storage::layers::LayerStore;
use crate::image::Layer;
use crate::layer_part::{LayerEvent, ObjectId};

/// How long a checkpoint waits for an object.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Requests the objects of one image from the node.
#[derive(Debug, Clone)]
pub struct ObjectRequester {
    pub(crate) store: LayerStore,
    pub(crate) layers: Vec<Layer>,
    pub(crate) fifo: PathBuf,
}

impl ObjectRequester {
    /// Blocks until the object at `path` has arrived, or the wait has timed out.
    pub(super) fn fetch(&self, path: &Path) -> io::Result<()> {
        let Some((layer, indexed, object)) = self.identify(path) else { return Ok(()) };
        let events = EventSender::open(&self.fifo)?;
        let started_at = Instant::now();
        let mut next_request = started_at;
        while !indexed.has_object(object) && started_at.elapsed() < OBJECT_TIMEOUT {
            if Instant::now() >= next_request {
                next_request = Instant::now() + REPEAT_INTERVAL;
                events.send(&LayerEvent::Miss { layer, object });
            }
            std::thread::sleep(poll_interval(started_at.elapsed()));
        }
        Ok(())
    }

    fn identify(&self, path: &Path) -> Option<(Layer, IndexedLayer, ObjectId)> {
        let object = ObjectId(u32::from_str_radix(path.file_name()?.to_str()?, 16).ok()?);
        self.layers.iter().find_map(|layer| {
            let indexed = self.store.indexed(&layer.diff_id)?;
            (indexed.object_path(object) == path).then_some((*layer, indexed, object))
        })
    }
}
