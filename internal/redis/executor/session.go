package executor

import (
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/internal/redis/queues"
	"github.com/starling-kv/starling/kv"
)

// procedureSession is the [command.Session] of a command that runs atomically at one replica (in a
// procedure). All reads and writes go to a write buffer, which only one goroutine may use.
type procedureSession struct {
	call       command.Call
	exec       *execution
	hasWritten bool
}

func (s *procedureSession) Bucket() string { return s.exec.bucket }

func (s *procedureSession) Reserve(n int) error {
	e := s.exec
	switch e.reserved += n; {
	case e.memoryLimit == 0 && e.reserved > command.MaxProcedureMemory:
		return command.ErrProcedureMemory
	case e.reserved > max(e.memoryLimit, command.MaxProcedureMemory):
		return proto.ErrOutOfMemory
	case e.reserved <= e.peakReserved || e.txn == nil:
		return nil
	}
	// Handlers reserve the size of their results, but a growing slice briefly exists twice.
	err := e.txn.ReserveMemory(2 * (e.reserved - e.peakReserved))
	if err == nil {
		e.peakReserved = e.reserved
	}
	return err
}

func (s *procedureSession) Parallel(n int, do func(one *command.Call, i int) error) (err error) {
	for i := 0; i < n && err == nil; i++ {
		err = do(&s.call, i)
	}
	return err
}

func (s *procedureSession) Publish(messages [][]byte) int64 {
	s.exec.messages = append(s.exec.messages, messages...)
	return 0
}

func (s *procedureSession) Query(query coordinator.Query) (coordinator.QueryResult, error) {
	return s.exec.buffer.Query(s.call.Ctx, query)
}

func (s *procedureSession) KindsOf(key kv.Key) ([]kv.ItemKind, error) {
	return s.exec.buffer.KindsOf(s.call.Ctx, coordinator.Options{}, key)
}

func (s *procedureSession) Count(key kv.Key, kind kv.ItemKind) (uint64, error) {
	return s.exec.buffer.Count(s.call.Ctx, coordinator.Options{}, key, kind)
}

func (s *procedureSession) ByScore(key kv.Key, q kv.Scores) ([]coordinator.ScoredMember, bool, error) {
	return s.exec.buffer.ByScore(s.call.Ctx, coordinator.ScoreQuery{Key: key, Scores: q})
}

func (s *procedureSession) HasHomes() bool { return true }

func (s *procedureSession) CountScores(key kv.Key, q kv.Scores) (uint64, error) {
	return s.exec.buffer.CountScores(s.call.Ctx, coordinator.ScoreQuery{Key: key, Scores: q})
}

func (s *procedureSession) List(l coordinator.List) (coordinator.ListResult, error) {
	return s.exec.buffer.List(s.call.Ctx, l)
}

func (s *procedureSession) Mutate(key kv.Key, precondition coordinator.Precondition, ops ...coordinator.Op) ([]coordinator.OpDone, error) {
	done, err := s.exec.buffer.Mutate(s.call.Ctx, coordinator.Mutation{Key: key, Precondition: precondition, Ops: ops})
	s.hasWritten = s.hasWritten || err == nil
	return done.Ops, err
}

func (s *procedureSession) Replace(key kv.Key, op coordinator.Op) (existed bool, err error) {
	done, err := s.Mutate(key, coordinator.PreconditionNoItems, op)
	if !proto.HasCode(err, kv.CodePrecondition) || op.Exclusive {
		return err == nil && done[0].Was, err
	}
	if err = queues.ClearKey(&s.call, key); err == nil && op.Verb == coordinator.VerbSet {
		_, err = s.Mutate(key, coordinator.PreconditionNone, op)
	}
	return true, err
}

func (s *procedureSession) Clear(key kv.Key, kinds ...kv.ItemKind) (int, error) {
	removed, err := s.exec.buffer.Clear(s.call.Ctx, coordinator.Mutation{Key: key}, kinds...)
	s.hasWritten = s.hasWritten || removed > 0
	return removed, err
}

func (s *procedureSession) Eval() error {
	e, err := ParseEval(&s.call)
	if err != nil {
		return err
	}
	if e.Script, err = s.exec.scripts.Load(s.call.Text(1)); err != nil {
		return proto.Errorf("Error compiling script: %v", err)
	}
	if s.exec.replied > command.MaxProcedureMemory {
		return command.ErrProcedureMemory
	}
	return s.exec.runScript(&s.call, e)
}
