//go:build e2e

package chaos

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

var (
	standbyKeys       = flag.Int("standby-keys", 2000, "keys in TestStandbyUnderLoad")
	standbyRate       = flag.Int("standby-rate", 50, "transfers per second in TestStandbyUnderLoad")
	standbyPromotions = flag.Int("standby-promotions", 1, "how often TestStandbyUnderLoad destroys the primary")
)

const (
	accountsPerGroup, openingBalance = 200, 1000
	transferClients                  = 50
)

// transferScript moves a unit between two accounts, and counts the group's transfers.
var transferScript = redis.NewScript(`redis.call('DECR', KEYS[1]) redis.call('INCR', KEYS[2]) return redis.call('INCR', KEYS[3])`)

func nameAccount(group, account int) string { return fmt.Sprintf("{%d}:%d", group, account) }

type acknowledgedTransfer struct {
	group, number int
	at            time.Time
}

// TestStandbyUnderLoad destroys the primary under load, and makes each promoted cluster the next primary. It ends with a planned switch.
func TestStandbyUnderLoad(t *testing.T) {
	if usual := clustertest.Timeout; *standbyKeys > 100_000 {
		clustertest.Timeout = 15 * time.Minute
		defer func() { clustertest.Timeout = usual }()
	}
	primary, next := newStandbySite(t, founders), newStandbySite(t, founders)
	clustertest.StartAll(primary.nodes...)
	primary.visitGroups(func(c *redis.Client, _ int, accounts []string) error {
		pairs := make(map[string]any)
		for _, account := range accounts {
			pairs[account] = openingBalance
		}
		return c.MSet(t.Context(), pairs).Err()
	})
	for round := range *standbyPromotions + 1 {
		isPlanned, repository, began := round == *standbyPromotions, t.TempDir(), time.Now()
		stopFollower := primary.startFollower(repository)
		next.startStandby(repository)
		next.awaitCaughtUp(founders)
		loaded, stopTransfers := time.Now(), primary.startTransfers()
		pause(t, min(time.Duration(*standbyRate)*20*time.Millisecond, 20*time.Second)+rand.N(5*time.Second))
		failed := time.Now()
		if isPlanned {
			stopTransfers()
			stopFollower(os.Interrupt)
		}
		stopFollower(os.Kill)
		primary.destroyNodes()
		transfers := stopTransfers()
		next.runCommand("standby promote --yes")
		next.check(next.connectRedis(0, 0).Incr(t.Context(), "promotions").Err())
		took := time.Since(failed)
		lost, since := next.auditTransfers(transfers, failed)
		t.Logf("planned=%v: first copy in %v, %.0f transfers/s, first write after %v, lost %d of %d transfers from the last %v", isPlanned,
			loaded.Sub(began), float64(len(transfers))/failed.Sub(loaded).Seconds(), took, lost, len(transfers), failed.Sub(since))
		reportTime(t, "promotion", took, 30*time.Second)
		reportTime(t, "lost writes", failed.Sub(since), 15*time.Second)
		if len(transfers) == 0 || (isPlanned && lost > 0) {
			t.Error("broken: transfers must succeed, and a planned switch must lose none")
		}
		next.check(os.RemoveAll(repository))
		primary, next = next, primary
	}
}

// visitGroups retries, because a saturated machine may refuse a request.
func (s *standbySite) visitGroups(visit func(c *redis.Client, group int, accounts []string) error) {
	var visits errgroup.Group
	visits.SetLimit(8)
	c := s.connectRedis(0, 0)
	for group := range *standbyKeys / accountsPerGroup {
		visits.Go(func() (err error) {
			accounts := make([]string, accountsPerGroup)
			for i := range accounts {
				accounts[i] = nameAccount(group, i)
			}
			clustertest.Poll(func() bool { err = visit(c, group, accounts); return err == nil })
			return err
		})
	}
	s.check(visits.Wait())
}

func (s *standbySite) startTransfers() (stop func() []acknowledgedTransfer) {
	ctx, cancel := context.WithCancel(s.T.Context())
	var clients sync.WaitGroup
	var mu sync.Mutex
	var all []acknowledgedTransfer
	interval := transferClients * time.Second / time.Duration(*standbyRate)
	for i := range transferClients {
		c := s.connectRedis(i%founders, 0)
		clients.Go(func() {
			for due := time.Now().Add(rand.N(interval)); ctx.Err() == nil; due = due.Add(interval) {
				pause(s.T, time.Until(due))
				g := rand.N(*standbyKeys / accountsPerGroup)
				keys := []string{nameAccount(g, rand.N(accountsPerGroup)), nameAccount(g, rand.N(accountsPerGroup)), nameAccount(g, -1)}
				if number, err := transferScript.Run(ctx, c, keys).Int(); err == nil {
					mu.Lock()
					all = append(all, acknowledgedTransfer{g, number, time.Now()})
					mu.Unlock()
				}
			}
		})
	}
	return func() []acknowledgedTransfer {
		cancel()
		clients.Wait()
		return all
	}
}

// auditTransfers checks each group's sum. It returns the number of lost transfers, and when the first of them was acknowledged.
func (s *standbySite) auditTransfers(transfers []acknowledgedTransfer, failed time.Time) (lost int, since time.Time) {
	counts := make([]int, *standbyKeys/accountsPerGroup)
	s.visitGroups(func(c *redis.Client, group int, accounts []string) error {
		values, err := c.MGet(s.T.Context(), append(accounts, nameAccount(group, -1))...).Result()
		sum := 0
		for _, v := range values {
			counts[group], _ = redis.NewCmdResult(v, nil).Int() // the counter comes last
			sum += counts[group]
		}
		if sum -= counts[group]; err == nil && sum != accountsPerGroup*openingBalance {
			s.T.Errorf("broken: group %d has the sum %d", group, sum)
		}
		return err
	})
	since = failed
	for _, transfer := range transfers {
		if transfer.number > counts[transfer.group] {
			if lost++; transfer.at.Before(since) {
				since = transfer.at
			}
		}
	}
	return lost, since
}
