package admincmd

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node/api/schema"
)

// SecretCmd implements starling secret.
type SecretCmd struct {
	Status secretStatusCmd `cmd:"" help:"Show which secrets the nodes have and use, and whether an old one can be removed."`
}

type secretStatusCmd struct {
	base.ClusterFlags
	base.OutputFlags
}

// Help returns the long description that --help prints for the command.
func (*secretStatusCmd) Help() string {
	return `To rotate the secret of a running cluster, add the new secret above the old one in every node's
secret file. Nodes reload the file immediately, and switch to the new secret once all of them
have it. Remove the old secret from the files when this command says so.

Secrets are shown as fingerprints, which do not reveal them.

Examples:
  (umask 077; openssl rand -hex 32 | cat - secret > next) && cat next > secret && rm next
  starling secret status`
}

// secretState combines what the members report about one cluster secret.
type secretState struct {
	ID      string     `json:"id"`
	UsedBy  []string   `json:"used_by"`
	KnownTo []string   `json:"known_to"`
	Until   *time.Time `json:"contexts_until,omitempty"` // when the last causal context token signed with this secret expires
	CanGo   bool       `json:"can_go"`
	Next    string     `json:"next"` // the operator's next step for this secret
}

// Run queries all members and prints a line for each secret.
func (c *secretStatusCmd) Run(ctx context.Context, env *base.Env) error {
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	var reported []schema.Secrets
	var unresponsive []string
	var failed error
	members := base.FindAdminEndpoints(ctx, cluster, base.IsMember)
	for i, s := range base.CallEachJSON[schema.Secrets](ctx, members, http.MethodGet, "/secrets") {
		if o := members[i]; o.Err != nil {
			unresponsive = append(unresponsive, o.Name)
			failed = errors.Join(failed, fmt.Errorf("%s: %w", o.Name, o.Err))
			continue
		}
		reported = append(reported, s)
	}
	if len(reported) == 0 {
		return failed
	}
	states := mergeSecretStates(reported, unresponsive, env.Now())
	return errors.Join(c.Print(env.Stdout, states, func(p *base.Page) { printSecrets(p, states, reported) }), base.PartialFailure(failed))
}

// mergeSecretStates combines the nodes' reports into one state for each secret, in the order of the first
// node's secret file. It makes no assumption about which secrets the unresponsive nodes have.
func mergeSecretStates(reported []schema.Secrets, unresponsive []string, now time.Time) []secretState {
	var all []secretState
	for _, node := range reported {
		for _, s := range node.Secrets {
			i := slices.IndexFunc(all, func(have secretState) bool { return have.ID == s.ID })
			if i < 0 {
				i, all = len(all), append(all, secretState{ID: s.ID, UsedBy: []string{}})
			}
			all[i].KnownTo = append(all[i].KnownTo, node.Node)
			if s.Used {
				all[i].UsedBy = append(all[i].UsedBy, node.Node)
			}
			if s.Until != nil && (all[i].Until == nil || s.Until.After(*all[i].Until)) {
				all[i].Until = s.Until
			}
		}
	}
	for i := range all {
		all[i].chooseNextStep(reported, unresponsive, now)
	}
	return all
}

// chooseNextStep sets the operator's next step for the secret, and whether the secret can be removed.
func (s *secretState) chooseNextStep(reported []schema.Secrets, unresponsive []string, now time.Time) {
	var lacking []string
	first := false // whether any node's secret file lists this secret first, meaning that the node intends to use it
	for _, node := range reported {
		if !node.Knows(s.ID) {
			lacking = append(lacking, node.Node)
		}
		first = first || node.Secrets[0].ID == s.ID
	}
	switch {
	case len(s.UsedBy) == len(reported) && len(unresponsive) == 0:
		s.Next = "in use"
	case first && len(lacking) > 0:
		s.Next = "write it into the file of " + strings.Join(lacking, ", ")
	case len(unresponsive) > 0:
		s.Next = "wait for " + strings.Join(unresponsive, ", ")
	case len(s.UsedBy) > 0:
		s.Next = "keep it: it is in use"
	case first:
		s.Next = "about to be used"
	case s.Until != nil && s.Until.After(now):
		s.Next = "keep it until " + s.Until.UTC().Format(time.DateOnly) + ": it signed contexts that clients hold"
	case s.Until != nil:
		s.Next, s.CanGo = "take it out of all files", true
	default:
		s.Next, s.CanGo = "not in use: to use it, write it above the others", true
	}
}

func printSecrets(p *base.Page, states []secretState, reported []schema.Secrets) {
	p.AddRow("SECRET", "KNOWN TO", "USED BY", "NEXT")
	for _, s := range states {
		used := strings.Join(s.UsedBy, " ")
		if used == "" {
			used = "-"
		}
		p.AddRow(s.ID, strings.Join(s.KnownTo, " "), used, s.Next)
	}
	for _, node := range reported {
		if node.Problem != "" {
			p.Linef("%s: %s", node.Node, node.Problem)
		}
	}
}

// CACmd implements starling ca.
type CACmd struct {
	SecretFile string `type:"path" placeholder:"FILE" env:"STARLING_SECRET_FILE" help:"File with the cluster secret, as for serve."`
	Config     string `type:"path" placeholder:"FILE" env:"STARLING_NODE_CONFIG" help:"Use the secret that this node's configuration names."`
}

// Help returns the long description that --help prints for the command.
func (*CACmd) Help() string {
	return `Clients that trust this certificate can connect to any node of the cluster over HTTPS. The
certificate is not confidential. If the file holds several secrets, the output has one
certificate for each, so that clients can trust a new secret before the nodes use it.

Examples:
  starling ca --secret-file /etc/starling/secret > ca.pem
  curl --cacert ca.pem https://127.0.0.1:8701/v1/kv/carts/ann
  starling get --ca ca.pem --endpoint 127.0.0.1:8701 carts/ann`
}

// Run prints the cluster's CA certificates.
func (c *CACmd) Run(env *base.Env, readNode base.ReadNodeFunc) error {
	set, err := c.loadSecrets(env.Getenv, readNode)
	if err != nil {
		return err
	}
	text, err := set.PEM()
	if err != nil {
		return err
	}
	_, err = env.Stdout.Write(text)
	return err
}

func (c *CACmd) loadSecrets(getenv func(string) string, readNode base.ReadNodeFunc) (secret.Set, error) {
	variable := getenv(base.SecretVariable)
	if c.SecretFile == "" && variable == "" && c.Config != "" {
		local, err := readNode(c.Config)
		if err != nil {
			return nil, err
		}
		c.SecretFile = local.SecretFile
	}
	if c.SecretFile == "" && variable == "" {
		return nil, base.Usagef("missing cluster secret: give its file with --secret-file, or set %s", base.SecretVariable)
	}
	return base.ReadSecrets(c.SecretFile, variable)
}
