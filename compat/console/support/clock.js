// Moves the wall clock of the servers and clients of a test.
import { mkdtemp, rename, writeFile } from "node:fs/promises";

/** Returns the variables that give processes a shared wall clock, and a function that sets it. */
export async function fakeClock() {
  const file = `${await mkdtemp(`${process.env.TMPDIR}/clock-`)}/offset`;
  const set = async (time) => {
    const offset = Math.round((Date.parse(`2036-01-${time}Z`) - Date.now()) / 1000);
    await writeFile(`${file}.new`, `+${offset}\n`);
    await rename(`${file}.new`, file);
  };
  await set("01T12:00");
  const env = { LD_PRELOAD: "/usr/$LIB/faketime/libfaketimeMT.so.1", FAKETIME_NO_CACHE: "1",
    FAKETIME_TIMESTAMP_FILE: file, DONT_FAKE_MONOTONIC: "1" };
  return { env, set };
}
