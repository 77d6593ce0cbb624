//! A list that moves to a temporary file when it is long.

use std::cell::RefCell;
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::ser::{Error, SerializeSeq};
use serde::{Serialize, Serializer};
use tempfile::SpooledTempFile;

/// The size up to which a list stays in memory.
const MEMORY_BYTES_MAX: usize = 8 << 20;

/// A list that is written first, and then read any number of times.
pub(super) struct Spool<T> {
    file: BufWriter<SpooledTempFile>,
    len: usize,
    item: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> Spool<T> {
    pub(super) fn new() -> Self {
        let file = BufWriter::new(SpooledTempFile::new(MEMORY_BYTES_MAX));
        Self { file, len: 0, item: PhantomData }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, item: &T) -> io::Result<()> {
        serde_json::to_writer(&mut self.file, item)?;
        self.len += 1;
        self.file.write_all(b"\n")
    }

    pub(super) fn read(&mut self) -> io::Result<impl Iterator<Item = io::Result<T>>> {
        self.file.rewind()?;
        let reader = BufReader::new(self.file.get_mut());
        Ok(serde_json::Deserializer::from_reader(reader).into_iter().map(|item| Ok(item?)))
    }
}

/// Serializes the items of an iterator as a list, without collecting them. This works only once.
pub(super) struct Streamed<'a>(RefCell<Box<dyn Iterator<Item = io::Result<String>> + 'a>>);

impl<'a> Streamed<'a> {
    pub(super) fn new(items: impl Iterator<Item = io::Result<String>> + 'a) -> Self {
        Self(RefCell::new(Box::new(items)))
    }
}

impl Serialize for Streamed<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut list = serializer.serialize_seq(None)?;
        for item in &mut *self.0.borrow_mut() {
            list.serialize_element(&item.map_err(S::Error::custom)?)?;
        }
        list.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_moves_to_a_file_and_is_read_twice() {
        let item = |number| format!("{number}\n{}", "x".repeat(1 << 20));
        let mut spool = Spool::new();
        (0..9).for_each(|number| spool.push(&item(number)).unwrap());

        assert!(spool.file.get_ref().is_rolled());
        for _ in 0..2 {
            assert!(spool.read().unwrap().map(Result::unwrap).eq((0..9).map(item)));
        }
    }
}
