module lockkeeper/bench/driver

go 1.27
