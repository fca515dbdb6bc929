package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
)

// orderFlags are those of every order.
type orderFlags struct {
	reach
	printer

	DryRun   bool `help:"Show the plan, and do nothing."`
	Wait     bool `help:"Return once the change is complete."`
	Minority bool `help:"Decide for all, though half of the members or fewer can be reached."`
}

type consentFlag struct {
	Yes bool `help:"Do not ask."`
}

// consent returns how somebody agrees to a plan, nil if nobody is to be asked.
func (c consentFlag) consent() consent {
	if c.Yes {
		return nil
	}
	return func(w *world, _ rebalance.Plan) bool { return agreed(w, "Go on?") }
}

// consent asks a person whether to carry out a plan that was shown.
type consent func(*world, rebalance.Plan) bool

// typed has the names of lost nodes typed.
func typed(w *world, p rebalance.Plan) bool {
	names := strings.Join(p.Nodes, " ")
	sayf(w.stderr, "Type %s to go on: ", names)
	answer, _ := bufio.NewReader(w.stdin).ReadString('\n') // no answer is a no
	return strings.Join(strings.Fields(answer), " ") == names
}

// orderTimeout is longer than a node takes for an order.
const orderTimeout = 35 * time.Second

// give has a node of the cluster carry out an order, once somebody has agreed to what
// it does.
func (c *orderFlags) give(ctx context.Context, w *world, o rebalance.Order, agree consent) error {
	if agree != nil && !c.DryRun && !w.terminal {
		return usage("there is no terminal to ask on: add --yes, or --dry-run to see what it would do")
	}
	o.Minority = c.Minority
	cluster, err := c.cluster(ctx)
	if err != nil {
		return err
	}
	at := admitted(ctx, cluster)
	if at.err != nil {
		return at.err
	}
	target := at.url + "/change?" + orderQuery(o).Encode()
	if c.DryRun {
		plan, err := planAt(ctx, http.MethodGet, target)
		if err != nil {
			return err
		}
		return c.print(w.stdout, plan, func(p *page) { pageOfPlan(p, plan) })
	}
	if agree != nil {
		basis, err := shown(ctx, w, target, agree)
		if err != nil {
			return err
		}
		target += "&basis=" + basis
	}
	plan, err := planAt(ctx, http.MethodPost, target)
	if err != nil {
		return err
	}
	if err := c.tell(w, plan, agree != nil); err != nil || plan.Done || !c.Wait {
		return err
	}
	return awaitChange(ctx, w, remaining(ctx, cluster, plan), plan.Layout)
}

// shown shows the plan to a person, and returns its basis if that one agrees.
func shown(ctx context.Context, w *world, target string, agree consent) (basis string, err error) {
	plan, err := planAt(ctx, http.MethodGet, target)
	if err == nil {
		err = printPage(w.stderr, func(p *page) { pageOfPlan(p, plan) })
	}
	if err == nil && !agree(w, plan) {
		err = errors.New("nothing was changed")
	}
	return plan.Basis, err
}

// tell says what is carried out; a person may have seen the plan before.
func (c *orderFlags) tell(w *world, plan rebalance.Plan, seen bool) error {
	return c.print(w.stdout, plan, func(p *page) {
		if !seen {
			pageOfPlan(p, plan)
		}
		if !plan.Done && !c.Wait {
			p.linef("under way: starling cluster shows how far it is")
		}
	})
}

// planAt returns how a node plans an order, or carries it out.
func planAt(ctx context.Context, method, target string) (plan rebalance.Plan, err error) {
	err = plainly(askFor(ctx, orderTimeout, method, target, &plan))
	return plan, err
}

// plainly is why an order was refused, without the code for programs.
func plainly(err error) error {
	if told, ok := errors.AsType[*kv.Error](err); ok {
		return &exitError{exitCode(err), errors.New(told.Message)}
	}
	return err
}

// orderQuery is the order as a node reads it.
func orderQuery(o rebalance.Order) url.Values {
	q := url.Values{"order": {string(o.Kind)}}
	if len(o.Nodes) > 0 {
		q.Set("nodes", strings.Join(o.Nodes, ","))
	}
	if o.Weight != nil {
		q.Set("weight", strconv.FormatUint(uint64(*o.Weight), 10))
	}
	if o.Zone != nil {
		q.Set("zone", *o.Zone)
	}
	if o.Minority {
		q.Set("minority", "true")
	}
	return q
}

// pageOfPlan shows what comes of an order.
func pageOfPlan(p *page, plan rebalance.Plan) {
	p.linef("%s", plan.Title)
	if len(plan.Shares) > 0 {
		p.row("NODE", "ZONE", "WEIGHT", "REPLICAS", "DATA", "FREE")
	}
	for _, s := range plan.Shares {
		free := "?"
		if s.Answers {
			free = humanize.Bytes(s.Free)
		}
		p.row(s.Name, cmp.Or(s.Zone, "-"), s.Weight,
			becomes(strconv.Itoa(s.Replicas), strconv.Itoa(s.NextReplicas)), becomes(humanize.Bytes(s.Bytes), humanize.Bytes(s.NextBytes)), free)
	}
	if len(plan.Shares) > 0 {
		p.linef("moves %s of %s replicas, %s, %s", humanize.Comma(int64(plan.Moved)), humanize.Comma(int64(plan.Replicas)),
			humanize.Bytes(plan.Bytes), roughly(plan.Seconds))
	}
	for _, warning := range plan.Warnings {
		p.linef("note: %s", warning)
	}
	if len(plan.Lost) > 0 {
		describeLoss(p, plan.Lost)
	}
}

// describeLoss says which acknowledged writes can be lost with some nodes: those that no more
// replicas acknowledged than there are lost nodes.
func describeLoss(p *page, lost []string) {
	names, k := english.WordSeries(lost, "and"), len(lost)
	if k == 1 {
		p.linef("%s counts as lost, and can never return under its id.", names)
		p.linef("Writes that only %s stored are lost. That can be any write that one replica acknowledged: w=1, or n=1.", names)
		return
	}
	p.linef("%s count as lost, and can never return under their ids.", names)
	p.linef("Writes that only these nodes stored are lost. That can be any write that %d or fewer replicas acknowledged, "+
		"including quorum writes with n=%d or less.", k, 2*k-1)
}

func becomes(before, after string) string {
	if before == after {
		return before
	}
	return before + " -> " + after
}

// roughly says how long something takes that can only be guessed.
func roughly(seconds float64) string {
	switch minutes := int(seconds/60 + 0.5); {
	case minutes < 1:
		return "less than a minute"
	case minutes < 90:
		return "about " + english.Plural(minutes, "minute", "")
	default:
		return fmt.Sprintf("about %d hours", (minutes+30)/60)
	}
}
