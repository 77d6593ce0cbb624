module lockkeeper

go 1.22
