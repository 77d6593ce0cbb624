-- Data for run.sh, and gates that stop the job at a known statement of its third chunk.
INSERT INTO trucks SELECT id, 'depot ' || id % 2 FROM generate_series(1, 100) AS id;
INSERT INTO orders VALUES ('depot 0', 'OH', 9), ('depot 0', 'TX', 4), ('depot 1', 'TX', 7);

CREATE TABLE closed_gates (name text);

CREATE FUNCTION pass_gate(gate text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  WHILE EXISTS (SELECT FROM closed_gates WHERE name = gate)
      AND (SELECT count(*) FROM assignments) >= 20 LOOP
    PERFORM pg_sleep(0.05);
  END LOOP;
  RETURN true;
END $$;

ALTER TABLE orders RENAME TO ungated_orders;
CREATE VIEW orders AS SELECT * FROM ungated_orders WHERE pass_gate('before the fence');
ALTER TABLE assignments ADD CHECK (pass_gate('after the fence'));
