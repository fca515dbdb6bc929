// Command rueidis-driver is the client of TestRueidisCache. Its arguments are the mode and the nodes' addresses. For each key on
// standard input, it prints the value, and whether that came from the cache.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/redis/rueidis"
)

func main() {
	options := rueidis.ClientOption{InitAddress: os.Args[2:]}
	if os.Args[1] == "standalone" {
		options.Sentinel.MasterSet = "mymaster"
		// By default, rueidis never pings its Sentinel, and so may not notice that it is frozen.
		options.Sentinel.Dialer.KeepAlive, options.Sentinel.Dialer.Timeout = time.Second, time.Second
		options.ConnWriteTimeout = 3 * time.Second
	}
	client, err := rueidis.NewClient(options)
	if err != nil {
		log.Fatal(err)
	}
	for keys := bufio.NewScanner(os.Stdin); keys.Scan(); {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		reply := client.DoCache(ctx, client.B().Get().Key(keys.Text()).Cache(), time.Hour)
		cancel()
		if value, err := reply.ToString(); err != nil {
			fmt.Printf("%q\n", err)
		} else {
			fmt.Println(value, reply.IsCacheHit())
		}
	}
}
