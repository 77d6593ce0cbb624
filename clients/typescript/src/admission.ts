// A semaphore that admits calls in their order of arrival.

export class Admission {
  readonly #admitted = new Set<object>();
  readonly #waiting = new Map<object, (isAdmitted: true) => void>();

  constructor(private readonly limit: number) {}

  /** A repeated call keeps its place. The caller must `leave`, even if it stops waiting. */
  enter(caller: object): Promise<true> {
    if (this.#admitted.has(caller)) return Promise.resolve(true);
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
      if (this.#admitted.size >= this.limit) return;
      this.#waiting.delete(caller);
      this.#admitted.add(caller);
      resolve(true);
    }
  }
}
