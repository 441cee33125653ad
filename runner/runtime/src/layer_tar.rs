//! Reads untrusted tar archives of image layers within bounds, and writes such archives.
//!
//! The `layer_index` and `layer_patch` fuzz targets include the parsing modules by path.

mod blob_reader;
mod entry_path;
mod error;
mod extended;
mod links;
pub mod patch;
mod reader;
mod split;
mod writer;

pub use blob_reader::{BlobDecoder, BlobReader};
pub use entry_path::{EntryPath, OPAQUE_NAME, PATH_BYTES_MAX, PathKind, WHITEOUT_PREFIX, escape_path};
pub use error::LayerError;
pub use extended::SparseMap;
pub use links::LinkResolver;
pub use reader::{Entry, Kind, TarReader};
pub use split::split;
pub use writer::{EntryHeader, TarWriter, Type};
