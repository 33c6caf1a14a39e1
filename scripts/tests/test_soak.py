"""Each verdict of the soak test must notice its violation, and must not pass for lack of evidence."""

from itertools import islice
from unittest import TestCase
from unittest.mock import patch

from shared.soak import driver, plan, verdicts
from shared.soak.applications import APPLICATIONS
from shared.soak.verdicts import Alert, Durability, History, Incident, Write

OUTAGE = Incident("kill", "host-2", began=1000, ended=1060, recovered=1100)


def write(at: float, error: str | None = None) -> Write:
    return Write("app", str(at), at, at + 1, error)


def alert(at: float, state: str = "firing", host: str = "host-2") -> Alert:
    return Alert(host, state, f"node {host} is not responding", at, "node-down")


class Verdicts(TestCase):
    def test_only_writes_near_a_fault_may_be_lost_and_none_of_a_member(self) -> None:
        history = History([*map(write, (900, 990, 1050, 1200)), write(5, "refused")], [OUTAGE])
        cases: dict[Durability, list[int]] = {
            "synchronous": [900, 990, 1050, 1200],
            "replicated": [900, 1050, 1200],
            "queued": [900, 1200],
        }
        for durability, needed in cases.items():
            self.assertEqual(verdicts.lost_writes(history, "app", durability, []), [str(write(at)) for at in needed])
            self.assertEqual(verdicts.lost_writes(history, "app", durability, set(map(str, needed))), [])
            self.assertIsNone(verdicts.lost_writes(history, "other", durability, []))

    def test_only_a_fault_excuses_a_failed_request(self) -> None:
        for at, is_wrong in ((990, True), (999.5, False), (1099, False), (1101, True)):
            self.assertEqual(bool(verdicts.failed_requests(History([write(at, "502")], [OUTAGE]))), is_wrong, at)

    def test_a_lasting_outage_needs_an_open_alert_for_its_host(self) -> None:
        for alerts in ([alert(1015)], [alert(900)]):
            self.assertEqual(verdicts.missed_alerts(History([], [OUTAGE], alerts)), [])
        for alerts in ([], [alert(1070)], [alert(1015, host="host-1")], [alert(900), alert(950, "resolved")]):
            self.assertTrue(verdicts.missed_alerts(History([], [OUTAGE], alerts)), alerts)

    def test_an_application_that_stays_down_needs_an_alert(self) -> None:
        writes = [write(0), write(50, "502"), write(100, "502")]
        self.assertTrue(verdicts.missed_alerts(History(writes)))
        self.assertTrue(verdicts.missed_alerts(History(writes, [], [Alert("1", "firing", "", 30, verdicts.BACKUP_PROBLEM)])))
        self.assertEqual(verdicts.missed_alerts(History(writes, [], [alert(30)])), [])

    def test_an_alert_needs_a_fault_and_an_end(self) -> None:
        history = History([], [OUTAGE], [alert(1, "test"), alert(1015), alert(1200, "resolved")])
        for verdict in (verdicts.false_alerts, verdicts.unresolved_alerts):
            self.assertEqual(verdict(history), [])
            self.assertEqual(verdict(History([], [OUTAGE], [*history.alerts, alert(1300)])), [str(alert(1300))])

    def test_the_warning_about_a_branch_may_stay_but_reports_no_outage(self) -> None:
        history = History([], [OUTAGE], [Alert("1", "firing", "a branch on host-2", 900, verdicts.LASTING_PROBLEM)])
        self.assertEqual(verdicts.unresolved_alerts(history), [])
        self.assertTrue(verdicts.missed_alerts(history))

    def test_a_backup_during_a_fault_delays_no_round_but_its_alert_must_end(self) -> None:
        self.assertTrue(verdicts.has_recovered({"backup-inconsistent", verdicts.LASTING_PROBLEM}))
        self.assertFalse(verdicts.has_recovered({"backup-inconsistent", "node-down"}))
        self.assertFalse(verdicts.has_recovered(set()))
        self.assertTrue(verdicts.unresolved_alerts(History(alerts=[Alert("1", "firing", "", 1, "backup-inconsistent")])))

    def test_a_fault_may_skip_a_run_but_not_double_it(self) -> None:
        for minutes, wrong in (((16, 19), []), ((16,), ["0 runs for 1140"]), ((16, 17, 17, 19), ["2 runs for 1020"])):
            history = History(incidents=[OUTAGE], runs=[f"1970-01-01T00:{minute}:00Z" for minute in minutes])
            self.assertEqual(verdicts.wrong_runs(history, 950, 1200), wrong)

    def test_a_leak_differs_from_warming_up_and_from_a_spike(self) -> None:
        self.assertTrue(verdicts.growth({"flat": [30] * 30, "leak": range(30, 60)}, 2))
        self.assertEqual(verdicts.growth({"warm": [*range(10), *[10] * 20], "spike": [*[10] * 29, 99]}, 2), [])
        self.assertIsNone(verdicts.growth({"short": [1, 1, 1]}, 2))

    def test_a_restarted_agent_does_not_hide_the_leak_of_another(self) -> None:
        self.assertEqual(verdicts.growth({"restarted": [18, 30, 46], "leak": range(30, 60)}, 2), ["leak: from 44.5 to 54.5"])

    def test_a_restore_gives_the_same_keys(self) -> None:
        self.assertEqual(verdicts.differences(["a", "b"], ["b", "c"]), ["a is missing", "c is new"])
        self.assertIsNone(verdicts.differences([], []))

    def test_an_empty_history_does_not_pass(self) -> None:
        self.assertEqual(verdicts.exit_code(verdicts.judge(History())), 3)
        self.assertEqual(verdicts.exit_code({"a": None, "b": ["lost"]}), 1)
        self.assertEqual(verdicts.exit_code({"a": []}), 0)


class Plan(TestCase):
    def test_a_seed_decides_the_rounds(self) -> None:
        first, again, other = (list(islice(plan.rounds(seed, ["a", "b"]), 20)) for seed in (1, 1, 2))
        self.assertEqual(first, again)
        self.assertNotEqual(first, other)

    def test_everything_occurs_early_and_one_agent_is_never_killed(self) -> None:
        for seed in range(20):
            rounds = list(islice(plan.rounds(seed, ["a"]), 200))
            early = [one for one in rounds[: 3 * len(plan.OPERATIONS)] if not one.is_extra]
            self.assertEqual(len({(one.operation, bool(one.fault)) for one in early}), 2 * len(plan.OPERATIONS))
            self.assertEqual({one.fault.kind for one in early if one.fault}, set(plan.FAULTS))
            self.assertEqual(len({one.fault.host for one in rounds if one.fault and one.fault.kind in ("crash", "kill")}), 2)


def timetable(seed: int, seconds: int, round_seconds: int) -> list[tuple[plan.Round, float, float]]:
    """The rounds of a run with their starts and ends, on a simulated clock."""
    now = 0.0
    played = []

    def sleep(length: float) -> None:
        nonlocal now
        now += length

    def play(planned: plan.Round) -> None:
        began = now
        sleep(round_seconds + (planned.fault.seconds if planned.fault else 0))
        played.append((planned, began, now))

    soak = driver.Soak(list(APPLICATIONS.values()), {})
    with patch("time.monotonic", lambda: now), patch("time.sleep", sleep), patch.object(soak, "play", play):
        soak.play_rounds(seed, seconds)
    return played


class Timetable(TestCase):
    def test_half_an_hour_has_the_evidence_for_every_verdict_on_any_machine(self) -> None:
        for seed in range(100):
            for round_seconds in (20, 60, 200):
                rounds = [planned for planned, _, _ in timetable(seed, 1800, round_seconds)]
                faults = [one.fault for one in rounds if one.fault]
                self.assertGreaterEqual(len(rounds), verdicts.MIN_SAMPLES)
                self.assertEqual({one.operation for one in rounds if not one.fault and not one.is_extra}, set(plan.OPERATIONS))
                self.assertEqual({fault.kind for fault in faults}, set(plan.FAULTS))
                self.assertGreaterEqual(max(fault.seconds for fault in faults), verdicts.LASTING_SECONDS)

    def test_a_run_lasts_its_time_and_a_short_one_is_not_prolonged(self) -> None:
        self.assertGreater(timetable(1, 7200, 20)[-1][2], 7200)
        self.assertLess(timetable(1, 1800, 60)[-1][2], 1.1 * 1800)
        self.assertEqual(len(timetable(1, 1, 60)), 3)

    def test_no_fault_excuses_the_writes_of_an_undisturbed_operation(self) -> None:
        for seconds in (1, 1800):
            played = timetable(1, seconds, 20)
            starts = [began for planned, began, _ in played if planned.fault]
            ends = [ended for planned, _, ended in played if not planned.fault and not planned.is_extra]
            for ended, began in zip(ends, starts, strict=True):
                self.assertGreaterEqual(began - ended, verdicts.LAG_SECONDS)
