//! The stream that is received: from a file, which can be read twice, or from a pipe, which is copied for that.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use blkrepl_api::Refusal;
use blkrepl_host::console;
use blkrepl_stream::{HEADER_LEN, Header, Item, Parser, Run};
use blkrepl_transfer::{GrowingClaim, Progress, VolumeWriter, go_on};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::run::OwnJob;

const BUFFER_LEN: usize = 1 << 20;
/// Pause between two looks for a signal while a pipe is silent.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };
/// Unlike /tmp, this directory is on a disk as a rule.
const SPOOL_DEFAULT: &str = "/var/tmp";

/// Opens the file, or else standard input.
pub(super) fn open(from: Option<&Path>) -> Result<File> {
    let file = match from {
        Some(from) => File::open(from).with_context(|| format!("cannot read {}", from.display()))?,
        None => File::from(io::stdin().as_fd().try_clone_to_owned().context("cannot read standard input")?),
    };
    if file.is_terminal() {
        let text = "a terminal has no stream; give --from FILE, or pipe `blkrepl snapshot send` into this";
        return Err(Refusal::invalid(text).into());
    }
    Ok(file)
}

/// A stream after its header.
pub(super) struct Input<'a> {
    file: File,
    job: &'a OwnJob,
    spool_dir: PathBuf,
    /// Gets a copy of all that is read.
    spool: Option<File>,
    /// The bytes of the header, with which a second pass begins.
    header: Vec<u8>,
    /// The size of the volume.
    size: u64,
    parser: Parser,
    buffer: Vec<u8>,
    unparsed: Range<usize>,
}

impl<'a> Input<'a> {
    /// Reads the header, and no byte more.
    pub(super) fn begin(file: File, spool: Option<PathBuf>, job: &'a OwnJob) -> Result<(Self, Header)> {
        let from_environment = || std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty()).map(PathBuf::from);
        let mut input = Self {
            file,
            job,
            spool_dir: spool.or_else(from_environment).unwrap_or_else(|| SPOOL_DEFAULT.into()),
            spool: None,
            header: Vec::new(),
            size: 0,
            parser: Parser::default(),
            buffer: vec![0; BUFFER_LEN],
            unparsed: 0..0,
        };
        loop {
            let len = input.read(HEADER_LEN - input.header.len())?;
            let mut bytes = &input.buffer[..len];
            input.header.extend_from_slice(bytes);
            if let Some(Item::Header(header)) =
                input.parser.next_item(&mut bytes).map_err(Refusal::invalid)?
            {
                input.size = header.size;
                return Ok((input, header));
            }
        }
    }

    /// Reads the whole stream, shows each run to `see`, and returns to the first run.
    pub(super) fn verify(&mut self, see: impl FnMut(&Run)) -> Result<()> {
        let start = if self.is_file()? {
            self.file.stream_position()?
        } else {
            // The copy has no name, so it goes when this process does.
            self.spool = Some(tempfile::tempfile_in(&self.spool_dir).with_context(|| self.spool_failure())?);
            0
        };
        self.check(see)?;
        if let Some(spool) = self.spool.take() {
            self.file = spool;
        }
        self.file.seek(SeekFrom::Start(start))?;
        self.parser = Parser::default();
        self.parser.next_item(&mut &self.header[..])?;
        Ok(())
    }

    /// Reads a pipe to its end, so that the sender succeeds too.
    pub(super) fn drain(&mut self) -> Result<()> {
        if self.is_file()? { Ok(()) } else { self.check(|_| ()) }
    }

    /// Writes all runs durably.
    pub(super) fn write_to(
        &mut self,
        writer: &mut VolumeWriter<'_>,
        volume: &str,
        mut claim: Option<GrowingClaim<'_>>,
    ) -> Result<()> {
        let mut progress = Progress::new(format!("receiving {volume}"), self.size);
        self.job.follow(&progress);
        while let Some(run) = self.next_run()? {
            progress.count(&run);
            self.job.follow(&progress);
            claim.iter_mut().try_for_each(|claim| claim.cover(&run))?;
            writer.write(run)?;
        }
        writer.flush()?;
        console::err(format_args!("received {}", progress.summary()));
        Ok(())
    }

    fn check(&mut self, mut see: impl FnMut(&Run)) -> Result<()> {
        let mut progress = Progress::new("checking the stream", self.size);
        self.job.follow(&progress);
        while let Some(run) = self.next_run()? {
            progress.count(&run);
            self.job.follow(&progress);
            see(&run);
        }
        self.job.tell("has checked the stream");
        Ok(())
    }

    /// The next run; `None` if the stream has ended as it should.
    fn next_run(&mut self) -> Result<Option<Run>> {
        loop {
            go_on(self.job.interrupt())?;
            let mut bytes = &self.buffer[self.unparsed.clone()];
            let item = self.parser.next_item(&mut bytes).map_err(Refusal::invalid)?;
            self.unparsed.start = self.unparsed.end - bytes.len();
            match item {
                Some(Item::Run(run)) => return Ok(Some(run)),
                Some(Item::Header(_) | Item::End) => {}
                None => match self.read(BUFFER_LEN)? {
                    0 => return Ok(None),
                    len => self.unparsed = 0..len,
                },
            }
        }
    }

    /// Reads at most `most` bytes into the buffer. Returns 0 only after a whole stream.
    fn read(&mut self, most: usize) -> Result<usize> {
        let len = loop {
            go_on(self.job.interrupt())?;
            match poll(&mut [PollFd::new(&self.file, PollFlags::IN)], Some(&POLL_INTERVAL)) {
                Ok(0) | Err(Errno::INTR) => {}
                _ => break self.file.read(&mut self.buffer[..most]).context("cannot read the stream")?,
            }
        };
        if len == 0 {
            self.parser.finish().map_err(Refusal::invalid)?;
        }
        if let Some(mut spool) = self.spool.as_ref() {
            spool.write_all(&self.buffer[..len]).with_context(|| self.spool_failure())?;
        }
        Ok(len)
    }

    fn is_file(&self) -> io::Result<bool> {
        Ok(self.file.metadata()?.is_file())
    }

    fn spool_failure(&self) -> String {
        format!("cannot keep the stream in {} (--spool names another directory)", self.spool_dir.display())
    }
}
