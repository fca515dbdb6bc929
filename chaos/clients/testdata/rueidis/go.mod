module example.com/rueidis-driver

go 1.26.8

require (
	github.com/redis/rueidis v1.0.80
	golang.org/x/sys v0.50.0 // indirect
)
