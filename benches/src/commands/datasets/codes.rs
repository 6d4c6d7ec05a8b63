//! Benchmarks the server's Reed-Solomon crate on one core, with the block sizes that its erasure coding uses.

use std::hint::black_box;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use reed_solomon_simd::{ReedSolomonDecoder, ReedSolomonEncoder};

use super::section::Section;
use super::{Options, Result};

const BLOCK_BYTES: [usize; 4] = [1 << 10, 4 << 10, 16 << 10, 64 << 10];
/// How long an operation is repeated to measure its mean time.
const SAMPLE_TIME: Duration = Duration::from_millis(30);

/// A codec for fixed numbers and sizes of blocks. It reuses its tables and buffers between stripes.
struct Code(ReedSolomonEncoder, ReedSolomonDecoder);

impl Code {
    /// Fills the parity blocks.
    fn encode(&mut self, data: &[Vec<u8>], parity: &mut [Vec<u8>]) -> Result<()> {
        for block in data {
            self.0.add_original_shard(block)?;
        }
        for (block, computed) in parity.iter_mut().zip(self.0.encode()?.recovery_iter()) {
            block.copy_from_slice(computed);
        }
        Ok(())
    }

    /// Fills the first data block from the other data blocks and the first parity block.
    fn restore(&mut self, data: &mut [Vec<u8>], parity: &[Vec<u8>]) -> Result<()> {
        for (index, block) in data.iter().enumerate().skip(1) {
            self.1.add_original_shard(index, block)?;
        }
        self.1.add_recovery_shard(0, &parity[0])?;
        data[0].copy_from_slice(self.1.decode()?.restored_original(0).ok_or("no block was restored")?);
        Ok(())
    }
}

pub(super) fn measure(options: &Options) -> Result<Section> {
    let columns = [("encode µs", 2), ("restore µs", 2), ("encode MB/s", 0), ("restore MB/s", 0)];
    let mut section = Section::new("Encoding one stripe, and restoring one of its data blocks", &columns);
    let mut random = StdRng::seed_from_u64(7);
    for shape in &options.redundancy {
        for block_bytes in BLOCK_BYTES {
            let mut original = vec![vec![0_u8; block_bytes]; shape.data()];
            for block in &mut original {
                random.fill(block.as_mut_slice());
            }
            let stripe_bytes = (block_bytes * shape.data()) as f64;
            for _ in 0..options.rounds {
                let encoder = ReedSolomonEncoder::new(shape.data(), shape.parity(), block_bytes)?;
                let mut code = Code(encoder, ReedSolomonDecoder::new(shape.data(), shape.parity(), block_bytes)?);
                let mut data = original.clone();
                let mut parity = vec![vec![0; block_bytes]; shape.parity()];
                let encode = mean_us(|| code.encode(black_box(data.as_slice()), &mut parity))?;
                data[0].fill(0);
                let restore = mean_us(|| code.restore(black_box(data.as_mut_slice()), &parity))?;
                if data != original {
                    return Err("the codec restored other bytes".into());
                }
                let side = format!("reed-solomon-simd, {shape}, {} KiB", block_bytes >> 10);
                section.record(&side, &[encode, restore, stripe_bytes / encode, stripe_bytes / restore]);
            }
        }
    }
    Ok(section)
}

/// Returns the mean time of `operation` in microseconds. The first call is not timed, because it builds lookup tables.
fn mean_us(mut operation: impl FnMut() -> Result<()>) -> Result<f64> {
    const CALLS_PER_CLOCK_READ: u32 = 16;
    operation()?;
    let started = Instant::now();
    let mut calls = 0;
    while calls == 0 || started.elapsed() < SAMPLE_TIME {
        (0..CALLS_PER_CLOCK_READ).try_for_each(|_| operation())?;
        calls += CALLS_PER_CLOCK_READ;
    }
    Ok(started.elapsed().as_secs_f64() * 1e6 / f64::from(calls))
}
