module lockkeeper/bench/driver

go 1.26.0
