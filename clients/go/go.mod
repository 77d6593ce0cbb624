module lockkeeper

go 1.27
