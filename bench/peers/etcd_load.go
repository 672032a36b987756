// Closed-loop puts or linearizable gets through etcd's gRPC client. etcd.py builds and runs it.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"os"
	"sort"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const connections = 8

var (
	endpoint = flag.String("endpoint", "", "host:port of a member")
	command  = flag.String("command", "set", "set or get")
	clients  = flag.Int("clients", 1, "requests in flight")
	keys     = flag.Int("keys", 1, "number of keys")
	seconds  = flag.Float64("seconds", 1, "duration")
)

// loop returns the latency of each request in milliseconds.
func loop(client *clientv3.Client, seed int64, until time.Time) (latencies []float64) {
	random := rand.New(rand.NewSource(seed))
	for began := time.Now(); began.Before(until); began = time.Now() {
		operation := clientv3.OpGet(fmt.Sprintf("key:%012d", random.Intn(*keys)))
		if *command == "set" {
			operation = clientv3.OpPut(string(operation.KeyBytes()), "0123456789abcdef")
		}
		if _, err := client.Do(context.Background(), operation); err != nil {
			log.Fatal(err)
		}
		latencies = append(latencies, time.Since(began).Seconds()*1000)
	}
	return
}

func main() {
	flag.Parse()
	var pool [connections]*clientv3.Client
	for i := range pool {
		var err error
		if pool[i], err = clientv3.NewFromURL(*endpoint); err != nil {
			log.Fatal(err)
		}
	}
	began, results := time.Now(), make(chan []float64)
	until := began.Add(time.Duration(*seconds * float64(time.Second)))
	for i := 0; i < *clients; i++ {
		go func(i int) { results <- loop(pool[i%connections], began.UnixNano()+int64(i), until) }(i)
	}
	var all []float64
	for i := 0; i < *clients; i++ {
		all = append(all, <-results...)
	}
	count, took := len(all), time.Since(began).Seconds()
	sort.Float64s(all)
	json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"operations": float64(count),
		"per_second": float64(count) / took,
		"p50_ms":     all[count/2],
		"p99_ms":     all[count*99/100],
	})
}
