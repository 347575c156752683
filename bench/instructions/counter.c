/* A Valgrind tool that counts the instructions and system calls of a process.
 *
 * It prints nothing. counter.py reads the counts from the memory of the process, which works while that is stopped.
 */

#include "pub_tool_basics.h"
#include "pub_tool_tooliface.h"
#include "pub_tool_vkiscnums.h"

/* Valgrind runs one thread at a time, so these need no lock. */
struct {
    ULong instructions;
    ULong system_calls;
} process_counts;

/* Append the code for `process_counts.instructions += count` to a block. */
static void append_addition(IRSB *block, ULong count) {
    if (count == 0) {
        return;
    }
    HWord address = (HWord)&process_counts.instructions;
    IRTemp before = newIRTemp(block->tyenv, Ity_I64);
    IRTemp after = newIRTemp(block->tyenv, Ity_I64);
    IRExpr *load = IRExpr_Load(Iend_LE, Ity_I64, mkIRExpr_HWord(address));
    IRExpr *sum = IRExpr_Binop(Iop_Add64, IRExpr_RdTmp(before), mkIRExpr_HWord(count));
    addStmtToIRSB(block, IRStmt_WrTmp(before, load));
    addStmtToIRSB(block, IRStmt_WrTmp(after, sum));
    addStmtToIRSB(block, IRStmt_Store(Iend_LE, mkIRExpr_HWord(address), IRExpr_RdTmp(after)));
}

/* Return a copy of a block that updates the count before each of its exits. */
static IRSB *instrument(VgCallbackClosure *closure, IRSB *original, const VexGuestLayout *layout,
                        const VexGuestExtents *extents, const VexArchInfo *host, IRType guest_word, IRType host_word) {
    IRSB *copy = deepCopyIRSBExceptStmts(original);
    ULong count = 0;
    for (Int index = 0; index < original->stmts_used; index++) {
        IRStmt *statement = original->stmts[index];
        if (statement->tag == Ist_IMark) { /* the start of a machine instruction */
            count++;
        } else if (statement->tag == Ist_Exit) {
            append_addition(copy, count);
            count = 0;
        }
        addStmtToIRSB(copy, statement);
    }
    append_addition(copy, count);
    return copy;
}

static void before_system_call(ThreadId thread, UInt number, UWord *arguments, UInt argument_count) {
    /* Reading a clock is a system call only under Valgrind. */
    if (number != __NR_clock_gettime && number != __NR_gettimeofday) {
        process_counts.system_calls++;
    }
}

/* Valgrind requires these three. */
static void after_system_call(ThreadId thread, UInt number, UWord *arguments, UInt argument_count, SysRes result) {}
static void on_start(void) {}
static void on_end(Int exit_code) {}

static void register_tool(void) {
    VG_(details_name)("counter");
    VG_(details_description)("counts instructions and system calls");
    VG_(details_copyright_author)("");
    VG_(details_bug_reports_to)("");
    VG_(basic_tool_funcs)(on_start, instrument, on_end);
    VG_(needs_syscall_wrapper)(before_system_call, after_system_call);
}

VG_DETERMINE_INTERFACE_VERSION(register_tool)
