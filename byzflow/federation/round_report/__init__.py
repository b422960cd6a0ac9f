"""The report of a round, the history of a run, and the files that reports go to."""

from byzflow.federation.round_report.history import History as History
from byzflow.federation.round_report.history import describe_divergence as describe_divergence
from byzflow.federation.round_report.history import record_kept_round as record_kept_round
from byzflow.federation.round_report.history import restore_history as restore_history
from byzflow.federation.round_report.ledgers import Ledgers as Ledgers
from byzflow.federation.round_report.ledgers import check_recordable as check_recordable
from byzflow.federation.round_report.record import RoundReport as RoundReport
from byzflow.federation.round_report.record import has_error_type as has_error_type
from byzflow.federation.round_report.record import has_failed_with_all_vectors as has_failed_with_all_vectors
from byzflow.federation.round_report.record import is_divergence as is_divergence
from byzflow.federation.round_report.round_file import RoundFile as RoundFile
from byzflow.federation.round_report.round_file import flatten_report as flatten_report
from byzflow.federation.round_report.round_file import open_round_files as open_round_files
from byzflow.federation.round_report.settings import Reports as Reports
from byzflow.federation.round_report.settings import Sink as Sink
