package linkcmd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/link/setup"
)

type addCmd struct {
	commonFlags

	Bucket        string   `arg:"" help:"The bucket. It must be empty in this cluster."`
	From          []string `required:"true" placeholder:"URL" help:"Client port of a node of the other cluster, the peer."`
	PeerTokenFile string   `required:"true" placeholder:"FILE" help:"File with an admin token of the peer. The token is not stored."`
	PeerCA        string   `name:"peer-ca" placeholder:"FILE" help:"CA certificate of the peer, which starling ca prints there."`
	Types         bool     `help:"Allow counters, sets, hashes and sorted sets in place of TTLs."`
	PeerName      string   `placeholder:"NAME" help:"Name for the peer (default: from its cluster ID)."`
	Name          string   `placeholder:"NAME" help:"Name for this cluster in the peer (default: from its cluster ID)."`
	PeerAdvertise []string `placeholder:"URL" help:"Where this cluster reaches the peer (default: its advertised addresses)."`
	Advertise     []string `placeholder:"URL" help:"Where the peer reaches this cluster (default: the advertised addresses)."`
	AdvertiseCA   string   `name:"advertise-ca" placeholder:"FILE" help:"CA certificate of this cluster, if you have issued its certificates."`
}

// Help returns the long description that --help prints for the command.
func (*addCmd) Help() string {
	return `Run it in the cluster whose bucket is empty. That cluster receives the peer's data, and both then
accept writes. It needs every node of both clusters, and admin tokens even if authentication is off.
Repeat it to finish an interrupted command, or to replace a link's addresses, CAs and tokens.

Examples:
  starling link add carts --from https://east.example:8701 --peer-token-file token --peer-ca ca.pem
  starling link add scores --types --from east.example:8701 --peer-token-file token --peer-ca ca.pem`
}

func (c *addCmd) buildRequest() (setup.AddLinkRequest, error) {
	r := setup.AddLinkRequest{
		From: completeURLs(c.From), PeerName: c.PeerName, PeerAdvertise: completeURLs(c.PeerAdvertise),
		Name: c.Name, Advertise: completeURLs(c.Advertise), Types: c.Types,
	}
	err := cmp.Or(checkURLs("from", r.From), checkURLs("peer-advertise", r.PeerAdvertise), checkURLs("advertise", r.Advertise))
	if err != nil {
		return r, err
	}
	for _, file := range []struct {
		flag, path string
		into       *string
	}{{"peer-token-file", c.PeerTokenFile, &r.PeerToken}, {"peer-ca", c.PeerCA, &r.PeerCA}, {"advertise-ca", c.AdvertiseCA, &r.AdvertiseCA}} {
		if file.path == "" {
			continue
		}
		text, err := base.ReadTextFile(file.path)
		if err != nil {
			return r, base.Usagef("--%s: %w", file.flag, err)
		}
		*file.into = string(text)
	}
	words := strings.Fields(r.PeerToken)
	if len(words) == 0 {
		return r, base.Usagef("--peer-token-file is empty: run starling token create --role admin in the other cluster")
	}
	r.PeerToken = words[0]
	if err := r.Validate(); err != nil {
		return r, base.Usagef("%s", setup.DescribeError(err))
	}
	return r, nil
}

func checkURLs(flag string, urls []string) error {
	for _, address := range urls {
		if err := setup.CheckAddress(address); err != nil {
			return base.Usagef("--%s: %s", flag, setup.DescribeError(err))
		}
	}
	return nil
}

func completeURLs(addresses []string) (urls []string) {
	for _, address := range addresses {
		if address = strings.ToLower(strings.Trim(address, " \t\r\n\ufeff")); !strings.Contains(address, "://") {
			address = base.SchemeHTTPS + address
		}
		urls = append(urls, strings.TrimSuffix(address, "/"))
	}
	return urls
}

// Run adds the link.
func (c *addCmd) Run(ctx context.Context, env *base.Env) error {
	r, err := c.buildRequest()
	if err != nil {
		return err
	}
	request, err := json.Marshal(r)
	if err != nil {
		return err
	}
	var last setup.AddLinkProgress
	if err := c.callAnyNode(ctx, func(node string) (err error) {
		if setup.CheckAddress(node) != nil {
			return base.Usagef("%s would expose the peer's token: use HTTPS, with --ca or --secret-file", node)
		}
		last, err = followAdd(ctx, env, node+"/v1/links/"+url.PathEscape(c.Bucket), request)
		return err
	}); err != nil {
		return err
	}
	return c.Print(env.Stdout, last, func(p *base.Page) {
		if last.Updated {
			p.Linef("Replaced the addresses, CAs and tokens of the link of %s to %s.", c.Bucket, last.Peer)
			return
		}
		if last.Empty {
			p.Linef("Linked %s to %s. The bucket is empty in both clusters: if you expected keys, check its name.", c.Bucket, last.Peer)
			return
		}
		p.Linef("Linked %s to %s. Existing keys are being copied. To see the progress: starling link status", c.Bucket, last.Peer)
	})
}

// silenceTimeout covers the steps that can lie between two reports.
const silenceTimeout = 8 * setup.StepTimeout

func followAdd(ctx context.Context, env *base.Env, target string, request []byte) (last setup.AddLinkProgress, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	silence := time.AfterFunc(silenceTimeout, func() { cancel(base.TimeoutError(silenceTimeout)) })
	defer silence.Stop()
	body, err := base.Send(ctx, http.MethodPut, target, bytes.NewReader(request))
	if err != nil {
		return last, err
	}
	defer body.Close() //nolint:errcheck // the body is only read
	for lines, report := json.NewDecoder(body), base.NewWaitReporter(env); ; silence.Reset(silenceTimeout) {
		var p setup.AddLinkProgress
		switch err := lines.Decode(&p); {
		case err != nil:
			return p, fmt.Errorf("the command was interrupted (%w): repeat it, or run starling link remove", err)
		case p.Error != "":
			return p, errors.New(p.Error)
		case p.Done:
			return p, nil
		}
		report(p.Step)
	}
}
