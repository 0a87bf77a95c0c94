//! Finds out which blocks of which backups are lost. Each file is read once, however many backups rest on it.
//!
//! A file that has its hash is what was proven when it was written. Only other files are examined block by block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::rc::Rc;

use anyhow::{Result, ensure};
use blkrepl_host::console;
use blkrepl_host::errors::chain;

use crate::directory::Directory;
use crate::hash::ContentHash;
use crate::layers::Layers;
use crate::listing::Mark;
use crate::manifest::Image;
use crate::ranges::Ranges;
use crate::read::{Loss, wrong_content};
use crate::scan::{compute_sums, wrong_blocks};
use crate::sums::Sums;
use crate::{Damage, judged, labels, qemu};

/// The result of a check.
#[derive(Debug, Default)]
pub struct Findings {
    /// By file: what the backup in that file lacks.
    pub losses: BTreeMap<String, Loss>,
    /// A sentence for each damaged file, also if no backup lacks a block for it.
    pub files: Vec<String>,
}

/// Checks all backups, and notes the result for later commands. Notes nothing if it cannot look at a file. Backups may
/// be made and pruned meanwhile.
pub fn check(directory: &Directory) -> Result<Findings> {
    let mut checker = Checker::new(directory);
    let mut images = directory.manifest().needed();
    let mut needed = None;
    for image in &images {
        if is_among(&needed, image)
            && let Err(error) = checker.add(image)
        {
            needed = needed_now(directory)?;
            if is_among(&needed, image) {
                return Err(error);
            }
        }
    }
    // A file that a writer has pruned meanwhile looks like a lost one.
    needed = needed_now(directory)?;
    images.retain(|image| is_among(&needed, image));
    let mut findings = Findings { files: Vec::from_iter(directory.manifest_damage()), ..Findings::default() };
    for image in images {
        let Verdict { loss, damage, .. } = checker.verdicts.remove(&*image.file).unwrap_or_default();
        let mark = loss.as_ref().map(|_| Mark::Damaged).or(damage.as_ref().map(|_| Mark::Changed));
        if let Err(error) = directory.mark(image, mark) {
            console::err(format_args!("the next backup will not know this result: {}", chain(&error)));
        }
        let _read_only = labels::mend(directory, image);
        findings.files.extend(damage);
        findings.losses.extend(loss.map(|loss| (image.file.clone(), loss)));
    }
    Ok(findings)
}

/// The files that backups need, each with its base; `None` if no other command has changed the manifest.
type Needed = Option<BTreeSet<(String, Option<String>)>>;

fn needed_now(directory: &Directory) -> Result<Needed> {
    if directory.check_current().is_ok() {
        return Ok(None);
    }
    let now = directory.reloaded()?;
    // Release 0.4.0 changes files when it prunes.
    if now.manifest().is_old() || now.manifest().id != directory.manifest().id {
        directory.check_current()?;
    }
    Ok(Some(
        now.manifest().needed().into_iter().map(|image| (image.file.clone(), image.base.clone())).collect(),
    ))
}

fn is_among(needed: &Needed, image: &Image) -> bool {
    needed.as_ref().is_none_or(|all| all.contains(&(image.file.clone(), image.base.clone())))
}

/// Gives sums and a hash to the files of a chain that an earlier release has written, so that an increment can rest on
/// it. Fails with [`Damage`] unless all its backups are intact.
pub(crate) fn adopt(directory: &mut Directory, top: &Image) -> Result<()> {
    let mut checker = Checker::new(directory);
    let mut hashes = BTreeMap::new();
    checker.keeps_sums = true;
    for image in directory.manifest().chain(top) {
        checker.add(image)?;
        let Verdict { loss, damage, .. } = &checker.verdicts[&*image.file];
        let kept_loss = if image.kept { loss.as_ref().map(|loss| &loss.why) } else { None };
        if let Some(why) = damage.as_ref().or(kept_loss) {
            directory.mark(image, Some(if loss.is_some() { Mark::Damaged } else { Mark::Changed }))?;
            return Err(Damage(why.clone()).into());
        }
        if image.file_hash.is_none() {
            directory.finish_sums(image)?;
            hashes.insert(image.file.clone(), directory.hash_file(&image.file)?);
        }
    }
    directory.change(|manifest| {
        for image in &mut manifest.images {
            if let Some((length, hash)) = hashes.remove(&image.file) {
                image.file_bytes = length;
                image.file_hash = Some(hash);
            }
        }
    })
}

#[derive(Clone, Default)]
struct Verdict {
    /// What the content lacks.
    loss: Option<Loss>,
    /// What is wrong with the file itself.
    damage: Option<String>,
    /// Neither a hash nor stored sums vouch for some file of the chain, so only the hash of the content tells.
    is_unvouched: bool,
    /// It is unknown which blocks some file of the chain has.
    is_unopened: bool,
}

/// The content that was found in a chain.
#[derive(Default)]
struct Content {
    top: Option<String>,
    layers: Layers,
    sums: Vec<Rc<Sums>>,
    hash: ContentHash,
}

impl Content {
    fn push(&mut self, image: &Image, sums: Rc<Sums>) -> Result<()> {
        for replaced in sums.extents.iter().flat_map(|extent| self.layers.within(extent.range.clone())) {
            self.hash = self.hash ^ self.sums[replaced.layer].hash(replaced.range)?;
        }
        self.hash = sums.data().try_fold(self.hash, |all, range| sums.hash(range).map(|hash| all ^ hash))?;
        self.layers.push(&sums.extents);
        self.sums.push(sums);
        self.top = Some(image.file.clone());
        Ok(())
    }
}

struct Checker<'d> {
    directory: &'d Directory,
    verdicts: BTreeMap<&'d str, Verdict>,
    /// The sums of the files that have none, or damaged ones.
    computed: BTreeMap<&'d str, Rc<Sums>>,
    /// These lie in this file, unless the checker `keeps_sums` in files of their own.
    scratch: Option<Rc<File>>,
    keeps_sums: bool,
    /// By volume: the chain that was last compared with its hash.
    contents: BTreeMap<&'d str, Content>,
}

impl<'d> Checker<'d> {
    fn new(directory: &'d Directory) -> Self {
        Self {
            directory,
            verdicts: Default::default(),
            computed: Default::default(),
            scratch: None,
            keeps_sums: false,
            contents: Default::default(),
        }
    }

    /// Judges an image whose base has been judged.
    fn add(&mut self, image: &'d Image) -> Result<()> {
        let base =
            image.base.as_deref().and_then(|base| self.verdicts.get(base)).cloned().unwrap_or_default();
        let mut verdict =
            Verdict { is_unvouched: base.is_unvouched, is_unopened: base.is_unopened, ..Verdict::default() };
        match judged(self.examine(image, &mut verdict))? {
            Ok((sums, wrong)) => {
                let own = Ranges::from_iter(sums.extents.iter().map(|extent| extent.range.clone()));
                let below = base.loss.iter().flat_map(|loss| loss.blocks.all());
                let blocks: Ranges = below
                    .flat_map(|lost| own.gaps(lost.clone()))
                    .chain(wrong.all().iter().cloned())
                    .collect();
                let mut why = base.loss.map(|loss| loss.why);
                if !wrong.is_empty() {
                    verdict.damage = Some(wrong_content(self.directory, image)?);
                    why.clone_from(&verdict.damage);
                }
                if verdict.is_unopened || !blocks.is_empty() {
                    verdict.loss = Some(Loss {
                        why: why.unwrap_or_default(),
                        blocks,
                        is_unlocated: verdict.is_unopened,
                    });
                } else if verdict.is_unvouched && !image.lacks_hash && self.hash_of(image)? != image.hash {
                    verdict.loss =
                        Some(verdict.damage.clone().map_or_else(|| Loss::wrong_hash(image), Loss::unlocated));
                }
            }
            Err(Damage(why)) => {
                verdict.loss = Some(Loss::unlocated(why.clone()));
                verdict.damage = Some(why);
                verdict.is_unopened = true;
            }
        }
        self.verdicts.insert(&image.file, verdict);
        Ok(())
    }

    /// The sums of a file, and its blocks that are known to be wrong.
    fn examine(&mut self, image: &'d Image, verdict: &mut Verdict) -> Result<(Rc<Sums>, Ranges)> {
        let directory = self.directory;
        let file = &image.file;
        let mut is_vouched = false;
        if let Some(hash) = image.file_hash {
            is_vouched = judged(directory.hash_file(file))?.is_ok_and(|found| found.1 == hash);
            if !is_vouched {
                let short = judged(directory.check_length(image))?.err();
                verdict.damage = Some(
                    short.map_or_else(|| format!("{file} has changed since it was written"), |short| short.0),
                );
            }
            match judged(directory.sums(image).and_then(|sums| sums.verify().map(|()| sums)))? {
                Ok(sums) if is_vouched => return Ok((Rc::new(sums), Ranges::default())),
                Ok(sums) => {
                    return wrong_blocks(directory, (file, image), &sums).map(|wrong| (Rc::new(sums), wrong));
                }
                Err(Damage(why)) => drop(verdict.damage.get_or_insert(why)),
            }
        } else if image.is_corrupt {
            // qemu reads a lost table as an empty one, and no hash would tell.
            directory.check_length(image)?;
        } else {
            verdict.damage = judged(check_header(directory, image))?.err().map(|damage| damage.0);
        }
        verdict.is_unvouched |= !is_vouched;
        let into = match &self.scratch {
            _ if self.keeps_sums && image.file_hash.is_none() => Rc::new(directory.begin_sums(image)?),
            Some(scratch) => Rc::clone(scratch),
            None => Rc::clone(self.scratch.insert(Rc::new(directory.scratch()?))),
        };
        directory.length(image)?;
        let (sums, unreadable) = compute_sums(directory, image, into)?;
        Ok((Rc::clone(self.computed.entry(file).or_insert(Rc::new(sums))), unreadable))
    }

    /// The hash of the content that the files of a chain have, as far as their sums are stored: should have.
    fn hash_of(&mut self, image: &'d Image) -> Result<ContentHash> {
        let content = self.contents.entry(&image.volume_id).or_default();
        let mut files = vec![image];
        if content.top != image.base {
            *content = Content::default();
            files = self.directory.manifest().chain(image);
        }
        for file in files {
            let computed = self.computed.get(&*file.file).cloned();
            content.push(file, computed.map_or_else(|| self.directory.sums(file).map(Rc::new), Ok)?)?;
        }
        Ok(content.hash)
    }
}

/// Fails unless the length and the header of a file agree with the manifest, as `qemu-img convert` needs them.
fn check_header(directory: &Directory, image: &Image) -> Result<()> {
    let Image { file, base, size, kept, .. } = image;
    directory.check_length(image)?;
    let header = qemu::header(directory, file)?;
    ensure!(
        header.backing_filename == *base,
        Damage(format!("{file} is damaged: it names the wrong backing file"))
    );
    // A merge of an earlier release that was cut short may have enlarged a pruned file.
    ensure!(
        header.virtual_size == *size || !kept,
        Damage(format!("{file} is damaged: it states the wrong size"))
    );
    Ok(())
}
