package node

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	client "github.com/redis/go-redis/v9"
)

func TestSentinelPortRepliesLikeRealSentinel(t *testing.T) {
	t.Parallel()
	var recorded struct {
		Replies map[string]any `json:"replies"`
	}
	if b, err := os.ReadFile("../internal/redis/testdata/sentinel.json"); err != nil || json.Unmarshal(b, &recorded) != nil {
		t.Fatal("cannot read the recording:", err)
	}
	settings := RedisSettings{Listen: "127.0.0.1:0", SentinelListen: "127.0.0.1:0", Mode: "standalone"}
	nodes := startRedisPorts(t, settings, settings, settings)
	c := client.NewClient(&client.Options{Addr: nodes[0].listeners.sentinel.Addr().String(), Protocol: 2, ReadTimeout: time.Minute})
	defer c.Close()
	send := func(command string) string {
		var args []any
		for word := range strings.FieldsSeq(command) {
			args = append(args, word)
		}
		reply, err := c.Do(t.Context(), args...).Result()
		if err != nil && !errors.Is(err, client.Nil) {
			return err.Error()
		}
		return fmt.Sprint(reply)
	}
	for _, other := range nodes[1:] {
		address := strings.Replace(other.listeners.sentinel.Addr().String(), ":", " port ", 1)
		waitFor(t, "the Sentinel lists "+address, func() bool { return strings.Contains(send("SENTINEL sentinels mymaster"), address) })
	}
	recorded.Replies["SENTINEL replicas mymaster"] = "[]" // every node is a master
	recorded.Replies["CLIENT TRACKING ON OPTIN"] = "OK"   // rueidis cannot connect otherwise
	numbers := regexp.MustCompile(`[0-9a-f]{40}|\d+`)
	for command, want := range recorded.Replies { // an error may end with a remedy
		if got := send(command); !strings.HasPrefix(numbers.ReplaceAllString(got, "N"), numbers.ReplaceAllString(fmt.Sprint(want), "N")) {
			t.Errorf("%s:\n%s, want\n%v", command, got, want)
		}
	}
	if got := send("INFO"); !strings.Contains(got, "redis_mode:sentinel") || strings.Contains(got, "role:") {
		t.Errorf("INFO: %s", got)
	}
}

func TestAdvertisedRedisAddress(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ advertised, bound, override, mapped, want string }{
		"all interfaces":    {"127.0.0.1", "0.0.0.0", "", "", "peer 6379"},
		"same interface":    {"192.0.2.1", "192.0.2.1", "", "", "peer 6379"},
		"another interface": {"127.0.0.1", "192.0.2.1", "", "", "configured 6379"},
		"forwarded host":    {"198.51.100.77", "192.0.2.1", "", "", "peer 6379"},
		"forwarded port":    {"127.0.0.1", "192.0.2.1", "", "7000", "peer 7000"},
		"loopback":          {"192.0.2.1", "127.0.0.1", "", "", "127.0.0.1 6379"},
		"explicit":          {"192.0.2.1", "127.0.0.1", "public", "7000", "public 7000"},
	} {
		cfg := Config{
			AdvertiseHost: "peer", advertiseIP: netip.MustParseAddr(c.advertised), advertisedPorts: map[string]string{"6379": c.mapped},
			Redis: RedisSettings{Listen: "configured:6379", AdvertiseHost: c.override},
		}
		host, port := cfg.chooseRedisAddress(cfg.Redis.Listen, &net.TCPAddr{IP: net.ParseIP(c.bound), Port: 6379})
		if got := fmt.Sprint(host, " ", port); got != c.want {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
		if names := (&Node{cfg: cfg}).certificateNames(); net.ParseIP(host) == nil && !slices.Contains(names.Hosts, host) {
			t.Errorf("%s: the certificate lacks %s", name, host)
		}
	}
}
