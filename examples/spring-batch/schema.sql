CREATE TABLE trucks (id integer PRIMARY KEY, depot text NOT NULL);

CREATE TABLE orders (depot text NOT NULL, state text NOT NULL, pallets integer NOT NULL);

-- A production table should also have a unique key on (day, truck). This one has none, so that a
-- second writer would show up as duplicate rows in the test.
CREATE TABLE assignments (
  day date NOT NULL,
  truck integer NOT NULL REFERENCES trucks,
  state text NOT NULL,
  site text NOT NULL
);
