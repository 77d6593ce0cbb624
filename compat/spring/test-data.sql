-- Data for the example, and a gate that holds the first site inside a chunk's transaction.
INSERT INTO trucks SELECT id, 'depot ' || id % 2 FROM generate_series(1, 100) AS id;
INSERT INTO orders VALUES ('depot 0', 'OH', 9), ('depot 0', 'TX', 4), ('depot 1', 'TX', 7);

-- `gate` is the table whose writes wait. `slow_site` needs 1 s for each truck.
CREATE TABLE control AS SELECT '' AS gate, '' AS slow_site;

CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF TG_TABLE_NAME = 'assignments' THEN
    -- Blocks other writers of this truck as a unique key would, but lets duplicates through.
    PERFORM FROM trucks WHERE id = NEW.truck FOR NO KEY UPDATE;
    PERFORM pg_sleep(1) FROM control WHERE slow_site = NEW.site;
  END IF;
  WHILE (SELECT gate FROM control) = TG_TABLE_NAME AND (SELECT count(*) FROM assignments) > 20 LOOP
    PERFORM pg_sleep(0.05);
  END LOOP;
  RETURN NULL;
END $$;

CREATE TRIGGER gate AFTER INSERT ON assignments FOR EACH ROW EXECUTE FUNCTION pass_gate();
CREATE TRIGGER gate AFTER UPDATE ON batch_step_execution FOR EACH ROW EXECUTE FUNCTION pass_gate();
