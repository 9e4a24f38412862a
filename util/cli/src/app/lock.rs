//! `dstack app lock`: the digest behind each tag of a compose file.

use std::path::PathBuf;

use clap::Args;
use dstack_deploy::compose::Compose;
use dstack_deploy::image::{Layouts, Source};

use super::document::FILE_BYTES_MAX;
use crate::failure::{CommandResult, Failure};
use crate::files;
use crate::waiting::Waiting;

pub(crate) const HELP: &str = "This rewrites the file in place, and keeps its tags, comments and layout. Images that have a digest stay as
they are; remove a digest to update it. Only the registry vouches for a tag, so review the change.

Example: dstack app lock docker-compose.yml";

#[derive(Args)]
pub(crate) struct Arguments {
    /// docker-compose YAML file.
    file: PathBuf,
    #[command(flatten)]
    images: Images,
}

#[derive(Args)]
pub(crate) struct Images {
    /// Take the images from this folder of OCI layouts and `docker save` archives, and ask no registry.
    #[arg(long, value_name = "DIR")]
    images: Option<PathBuf>,
}

impl Images {
    pub(crate) fn source(&self) -> Result<Source, Failure> {
        Ok(self.images.as_deref().map(Layouts::open).transpose()?.map_or(Source::Registries, Source::Local))
    }
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let (text, source, mut waiting) = (files::read_text(&arguments.file, FILE_BYTES_MAX)?, arguments.images.source()?, Waiting::new());
    let (locked, images) = Compose::parse(&text)?.lock(&mut |image| {
        waiting.on(format!("the digest of {image}"));
        source.resolve(image)
    })?;
    if images.is_empty() {
        return Ok("state=unchanged\n".to_owned());
    }
    files::replace(&arguments.file, locked.as_bytes())?;
    Ok(images.iter().map(|image| format!("image={image}\n")).chain(["state=locked\n".to_owned()]).collect())
}
