/** The compiled worker.ts with its imports. tools/embed-worker.mjs generates this module. */
export const source: string;
