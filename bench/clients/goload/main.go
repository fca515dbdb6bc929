// Command goload sends load through Starling's Go client: goload starling ENDPOINT...
//
// The README of bench/clients describes the jobs on standard input, and the results. The guard also builds this file inside the
// source tree of an older commit, so it imports nothing from Starling except package client.
package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"math"
	"math/rand/v2"
	"os"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/client"
)

const (
	bucket      = "bench"
	valueBytes  = 100
	callTimeout = 30 * time.Second
)

type job struct {
	Callers   int     `json:"callers"`
	Keys      int64   `json:"keys"`
	Seconds   float64 `json:"seconds"`
	Requests  int64   `json:"requests"`
	Reads     float64 `json:"reads"`
	Overwrite bool    `json:"overwrite"`
}

type result struct {
	Done  int64   `json:"done"`
	Rate  float64 `json:"rate"`
	CPU   float64 `json:"cpu"`
	Error string  `json:"error"`
}

type generator struct {
	client    *client.Client
	keyNumber atomic.Int64 // each job continues with the key after the previous job's last one
}

func main() {
	if len(os.Args) < 3 || os.Args[1] != "starling" {
		log.Fatal("usage: goload starling ENDPOINT...")
	}
	if err := serveJobs(os.Args[2:]); err != nil {
		log.Fatal(err)
	}
}

func serveJobs(endpoints []string) error {
	c, err := client.New(endpoints, client.Config{})
	if err != nil {
		return err
	}
	defer c.Close()
	g, in, out := &generator{client: c}, json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	in.DisallowUnknownFields()
	for {
		var j job
		if err = in.Decode(&j); errors.Is(err, io.EOF) {
			return nil
		}
		if err == nil {
			err = out.Encode(g.runJob(j))
		}
		if err != nil {
			return err
		}
	}
}

func (g *generator) runJob(j job) (r result) {
	var started atomic.Int64
	limit, began, cpuBefore := cmp.Or(j.Requests, math.MaxInt64), time.Now(), readCPU()
	callers, ctx := errgroup.WithContext(context.Background())
	for range j.Callers {
		callers.Go(func() (err error) {
			for err == nil && ctx.Err() == nil && time.Since(began).Seconds() < j.Seconds && started.Add(1) <= limit {
				err = g.sendCall(ctx, j)
			}
			return err
		})
	}
	if err := callers.Wait(); err != nil {
		r.Error = err.Error()
	}
	r.Done = min(started.Load(), limit)
	r.Rate, r.CPU = float64(r.Done)/time.Since(began).Seconds(), (readCPU() - cpuBefore).Seconds()
	return r
}

// sendCall reads or writes the next key.
func (g *generator) sendCall(ctx context.Context, j job) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	key := client.Key{Bucket: bucket, Name: "k" + strconv.FormatInt((g.keyNumber.Add(1)-1)%j.Keys, 10)}
	value := bytes.Repeat([]byte("."), valueBytes)
	copy(value, key.Name)
	if rand.Float64()*100 >= j.Reads {
		var options client.Write
		if j.Overwrite {
			options = client.Write{Overwrite: true, Durability: client.Async}
		}
		_, err := g.client.Put(ctx, key, client.Value{Data: value}, options)
		return err
	}
	found, err := g.client.Get(ctx, key, client.Read{})
	if err == nil && !bytes.Equal(found.Siblings[0].Data, value) {
		err = fmt.Errorf("the key %s has the wrong value %q", key.Name, found.Siblings[0].Data)
	}
	return err
}

// readCPU returns the user and system time of this process.
func readCPU() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // it fails only for invalid arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
