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

const (
	connections = 8
	fillBatch   = 100 // etcd allows 128 operations in a transaction
	keyFormat   = "key:%012d"
	value       = "0123456789abcdef"
)

var (
	endpoint = flag.String("endpoint", "", "host:port of a member")
	command  = flag.String("command", "set", "set, get, or fill to write every key once")
	clients  = flag.Int("clients", 1, "requests in flight")
	keys     = flag.Int("keys", 1, "number of keys")
	seconds  = flag.Float64("seconds", 1, "duration")
)

// loop returns the latency of each request in milliseconds.
func loop(client *clientv3.Client, seed int64, until time.Time) (latencies []float64) {
	random := rand.New(rand.NewSource(seed))
	for began := time.Now(); began.Before(until); began = time.Now() {
		operation := clientv3.OpGet(fmt.Sprintf(keyFormat, random.Intn(*keys)))
		if *command == "set" {
			operation = clientv3.OpPut(string(operation.KeyBytes()), value)
		}
		response, err := client.Do(context.Background(), operation)
		if err != nil {
			log.Fatal(err)
		}
		if operation.IsGet() && response.Get().Count != 1 {
			log.Fatalf("%s is missing", operation.KeyBytes())
		}
		latencies = append(latencies, time.Since(began).Seconds()*1000)
	}
	return
}

func fill(client *clientv3.Client) {
	for first := 0; first < *keys; first += fillBatch {
		var puts []clientv3.Op
		for i := first; i < first+fillBatch && i < *keys; i++ {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf(keyFormat, i), value))
		}
		if _, err := client.Txn(context.Background()).Then(puts...).Commit(); err != nil {
			log.Fatal(err)
		}
	}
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
	if *command == "fill" {
		fill(pool[0])
		fmt.Println("{}")
		return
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
