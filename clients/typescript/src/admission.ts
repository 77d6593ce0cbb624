// Limits the calls that have not yet received their first grant or queue position. In an unlimited
// burst, requests would time out together, and their repetitions would add to the load.

const STARTING_MAX = 32;

export class Admission {
  readonly #admitted = new Set<object>();
  readonly #waiting = new Map<object, (isAdmitted: true) => void>();

  /** Resolves in the order of the calls. The caller must `leave`, even if it stops waiting. */
  enter(caller: object): Promise<true> {
    return new Promise((resolve) => {
      this.#waiting.set(caller, resolve);
      this.#admit();
    });
  }

  leave(caller: object): void {
    this.#waiting.delete(caller);
    this.#admitted.delete(caller);
    this.#admit();
  }

  #admit(): void {
    for (const [caller, resolve] of this.#waiting) {
      if (this.#admitted.size >= STARTING_MAX) return;
      this.#waiting.delete(caller);
      this.#admitted.add(caller);
      resolve(true);
    }
  }
}
